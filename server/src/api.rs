//! The servers for clients: gRPC, xDS, DNS and HTTP.

pub mod dns;
pub mod grpc;
pub mod http;
pub mod xds;
