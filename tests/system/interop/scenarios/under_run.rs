//! Tests that gRPC clients under `trimtab run` need no bootstrap file, and that a client that
//! connects on startup can send its first request during a registry outage.

use std::path::Path;

use crate::TRIMTAB;
use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Kind, TestEnv};
use crate::fixture::{Fixture, harness};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::scenarios::over_tls::start_instance;

const GRPC: [Kind; 4] = [Kind::Grpcio, Kind::GrpcJs, Kind::GrpcGo, Kind::GrpcJava];

pub(crate) fn first_request_without_registry(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "a");
    let endpoints = format!("--endpoints={}", fixture.registry.endpoints());
    let setup = Setup {
        run_flags: &["--service=storefront", "--group=v7", &endpoints],
        ..Setup::default()
    };
    let probes = Probe::start_each(&GRPC, &fixture.test_env(installs), &setup);
    fixture.registry.until(&["status", "catalog"], |status| {
        status["callers_confirmed"] == GRPC.len()
    });
    fixture.registry.kill(1);
    for probe in &probes {
        assert_eq!(
            probe.call(&Request::default()).error,
            None,
            "{}",
            probe.kind
        );
    }
}

pub(crate) fn over_tls(installs: &Installs, directory: &Path) {
    let registry = harness(1, directory).tls().spawn(TRIMTAB);
    let test_env = TestEnv {
        installs,
        registry: &registry,
        directory,
    };
    let _instance = start_instance(
        &test_env,
        SERVICE,
        &registry.certificates().dir_for("service/catalog"),
    );
    let certificate = registry.certificates().dir_for("service/storefront");
    let (endpoints, tls) = (
        format!("--endpoints={}", registry.endpoints()),
        format!("--tls={}", certificate.display()),
    );
    let setup = Setup {
        run_flags: &["--service=storefront", "--group=v7", &endpoints, &tls],
        ..Setup::default()
    };
    for probe in Probe::start_each(&GRPC, &test_env, &setup) {
        assert_eq!(
            probe.call(&Request::default()).error,
            None,
            "{}",
            probe.kind
        );
    }
}
