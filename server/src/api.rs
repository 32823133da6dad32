//! The servers for clients: gRPC, xDS, DNS and metrics, and the limit of connections.

pub(crate) mod connection;
pub mod connection_limit;
mod decoded_size;
pub mod dns;
pub mod grpc;
pub(crate) mod listener;
pub(crate) mod memory_limit;
pub mod metrics;
pub(crate) mod overload;
mod request_body;
mod unary_request;
pub mod xds;
