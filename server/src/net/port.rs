//! The TCP ports of a replica that serve HTTP.

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Port {
    /// gRPC for clients and other replicas.
    Main,
    /// Clients of xDS. They may have no certificate, if the settings allow it.
    Xds,
    /// Prometheus, over HTTP/1.1. It may have no certificate either.
    Metrics,
}
