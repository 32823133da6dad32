//! The TCP ports of a replica that serve HTTP.

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Port {
    /// gRPC for clients and other replicas, and the HTTP API over HTTP/2 for `trimtab console`.
    Main,
    /// Clients of xDS. They may have no certificate, if the settings allow it.
    Xds,
    /// Probes, metrics, the HTTP API and the console, over HTTP/1.1. Probes have no certificate.
    Http,
    /// Eureka's API, over HTTP/1.1. It has the connection limits of the main port.
    Eureka { allows_plaintext: bool },
}
