//! The servers for clients: gRPC, xDS, DNS, Eureka and HTTP.

pub mod dns;
pub mod eureka;
pub mod grpc;
pub mod http;
pub mod xds;
