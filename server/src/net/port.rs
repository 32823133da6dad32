//! A replica's HTTP-based ports.

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Port {
    /// gRPC for clients and other replicas, and the HTTP API over HTTP/2 for `trimtab console`.
    Main,
    /// xDS. Client certificates can be made optional on this port.
    Xds,
    /// Probes, metrics, the HTTP API and the console, over HTTP/1.1. Probes don't need a
    /// certificate.
    Http,
    /// The Eureka API over HTTP/1.1. Shares the main port's connection limits.
    Eureka { allows_plaintext: bool },
}
