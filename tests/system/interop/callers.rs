//! The clients under test, one per column of the conformance table.
//!
//! A [`Caller`] generates steady traffic, while a [`probe::Probe`] sends requests on demand.

mod dns;
pub(crate) mod edge;
mod native;
pub(crate) mod plain;
pub(crate) mod probe;
pub(crate) mod program;
pub(crate) mod reported;
mod steady;

use std::fmt;
use std::path::Path;

pub(crate) use crate::callers::edge::Edge;
use trimtab_tests::registry::Registry;

use crate::installs::Installs;
use crate::requests::Requests;
use crate::table::Column;

/// Requests per second per client, low enough that all clients together don't saturate 2 cores.
const RATE: u32 = 160;

/// The npm package for the latest Node.js xDS client.
pub(crate) const GRPC_JS_XDS: &str = "@grpc/grpc-js-xds";

/// Alias for an older version of the xDS client, defined in `callers/package.json`.
pub(crate) const GRPC_JS_XDS_1_14_0: &str = "grpc-js-xds-1.14.0";

/// A client implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// The Trimtab client crate.
    Crate,
    /// gRPC for Python, which uses the C core.
    Grpcio,
    /// gRPC for Python, with keepalive pings enabled.
    GrpcioWithKeepalive,
    /// gRPC for Node.js, written in JavaScript.
    GrpcJs,
    GrpcGo,
    GrpcJava,
    /// gRPC and HTTP/1.1 requests proxied by Envoy.
    Envoy,
    /// HTTP/1.1 requests to addresses resolved with `dig`.
    Dns,
}

/// Generates steady traffic from one kind of client until dropped.
pub(crate) struct Caller {
    pub(crate) kind: Kind,
    pub(crate) requests: Requests,
    _running: Vec<Box<dyn Send + Sync>>,
}

/// The environment that callers run in. Configuration files and logs go in `directory`.
pub(crate) struct TestEnv<'a> {
    pub(crate) installs: &'a Installs,
    pub(crate) registry: &'a Registry,
    pub(crate) directory: &'a Path,
}

impl Kind {
    /// The clients that can run as a probe.
    pub(crate) const CLIENTS: [Kind; 6] = [
        Kind::Crate,
        Kind::Grpcio,
        Kind::GrpcJs,
        Kind::GrpcGo,
        Kind::GrpcJava,
        Kind::Envoy,
    ];

    pub(crate) const ALL: [Kind; 7] = [
        Kind::Crate,
        Kind::Grpcio,
        Kind::GrpcJs,
        Kind::GrpcGo,
        Kind::GrpcJava,
        Kind::Envoy,
        Kind::Dns,
    ];
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Kind::Crate => "trimtab-client",
            Kind::Grpcio => "grpcio",
            Kind::GrpcioWithKeepalive => "grpcio with keepalive",
            Kind::GrpcJs => "grpc-js",
            Kind::GrpcGo => "grpc-go",
            Kind::GrpcJava => "grpc-java",
            Kind::Envoy => "Envoy",
            Kind::Dns => "DNS",
        })
    }
}

impl Caller {
    pub(crate) fn start(kind: Kind, test_env: &TestEnv<'_>) -> Self {
        let requests = Requests::default();
        let running: Vec<Box<dyn Send + Sync>> = match kind {
            Kind::Crate => vec![Box::new(native::start(
                &test_env.registry.endpoints(),
                &requests,
            ))],
            Kind::Grpcio => vec![Box::new(program::grpcio(test_env, &requests))],
            Kind::GrpcioWithKeepalive => {
                vec![Box::new(program::grpcio_with_keepalive(
                    test_env, &requests,
                ))]
            }
            Kind::GrpcJs => vec![Box::new(program::grpc_js(test_env, GRPC_JS_XDS, &requests))],
            Kind::GrpcGo | Kind::GrpcJava => {
                vec![Box::new(steady::start(kind, test_env, &requests))]
            }
            Kind::Envoy => {
                let edge = Edge::start(test_env, "edge");
                // Split the traffic evenly between HTTP/1.1 and gRPC.
                let http =
                    program::python(test_env, "edge-http", &edge.http(), RATE / 2, &requests);
                let grpc =
                    program::python(test_env, "edge-grpc", edge.address(), RATE / 2, &requests);
                vec![Box::new(http), Box::new(grpc), Box::new(edge)]
            }
            Kind::Dns => vec![Box::new(dns::start(test_env, &requests))],
        };
        Caller {
            kind,
            requests,
            _running: running,
        }
    }
}

impl Column for Caller {
    fn kind(&self) -> Kind {
        self.kind
    }
}
