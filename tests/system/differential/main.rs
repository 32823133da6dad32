//! Runs each scenario through the client crate and through plain reqwest or tonic, against real
//! nginx, Node and Python servers. The crate has to do at least as well.
//!
//! docs/reference/rust-client.md lists the intentional differences.

#![allow(missing_docs, unreachable_pub, clippy::print_stdout)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod clients;
mod crashes;
mod grpc;
mod hostnames;
mod overload;
mod proxying;
mod redirects;
mod runtimes;
mod sandbox;
mod servers;
