//! gRPC clients below `trimtab run` need no bootstrap file. A client that has connected at its
//! start can make its first call while the registry is away.

use std::path::Path;

use crate::TRIMTAB;
use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Ground, Kind};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::scenarios::over_tls::start_instance;
use crate::stage::{Stage, harness};

const GRPC: [Kind; 4] = [Kind::Grpcio, Kind::GrpcJs, Kind::GrpcGo, Kind::GrpcJava];

pub(crate) fn first_request_without_registry(installs: &Installs, directory: &Path) {
    let mut stage = Stage::single(directory);
    stage.add("v1", "a");
    let endpoints = format!("--endpoints={}", stage.registry.endpoints());
    let setup = Setup {
        run_flags: &["--service=storefront", "--group=v7", &endpoints],
        ..Setup::default()
    };
    let probes = Probe::start_each(&GRPC, &stage.ground(installs), &setup);
    stage.registry.until(&["status", "catalog"], |status| {
        status["callers_confirmed"] == GRPC.len()
    });
    stage.registry.kill(1);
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
    let ground = Ground {
        installs,
        registry: &registry,
        directory,
    };
    let _instance = start_instance(
        &ground,
        SERVICE,
        &registry.certificates().of("service/catalog"),
    );
    let certificate = registry.certificates().of("service/storefront");
    let (endpoints, tls) = (
        format!("--endpoints={}", registry.endpoints()),
        format!("--tls={}", certificate.display()),
    );
    let setup = Setup {
        run_flags: &["--service=storefront", "--group=v7", &endpoints, &tls],
        ..Setup::default()
    };
    for probe in Probe::start_each(&GRPC, &ground, &setup) {
        assert_eq!(
            probe.call(&Request::default()).error,
            None,
            "{}",
            probe.kind
        );
    }
}
