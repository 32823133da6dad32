//! Calls through grpc-go. Each call is a process of `grpcurl`, so the client keeps no state.

use std::path::{Path, PathBuf};

use trimtab_tests::process::command;

use crate::callers::Ground;
use crate::callers::probe::{Request, Setup};
use crate::callers::program::{BOOTSTRAP_VARIABLE, bootstrap};
use crate::calls::{Call, now};

const PROTO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto");

/// A `grpcurl` with its bootstrap file.
pub(crate) struct Grpcurl {
    program: PathBuf,
    bootstrap: PathBuf,
    target: String,
}

impl Grpcurl {
    pub(crate) fn new(program: &Path, ground: &Ground<'_>, name: &str, setup: &Setup<'_>) -> Self {
        // grpc-go accepts one server address, not a list.
        let flags = ["--servers", &ground.registry.xds(), "--zone", setup.zone];
        Grpcurl {
            program: program.to_owned(),
            bootstrap: bootstrap(ground, name, &flags),
            target: format!("xds:///{}", setup.target),
        }
    }

    pub(crate) fn call(&self, request: &Request) -> Call {
        assert_eq!(request.path, None, "grpcurl calls only known methods");
        let mut grpcurl = command(&self.program);
        grpcurl.args(["-v", "-plaintext", "-import-path", PROTO]);
        grpcurl.args(["-proto", "trimtab/demo/v1/catalog_service.proto"]);
        for (name, value) in &request.headers {
            grpcurl.args(["-H", &format!("{name}: {value}")]);
        }
        grpcurl.args([&self.target, "trimtab.demo.v1.Catalog/GetItem"]);
        grpcurl.env(BOOTSTRAP_VARIABLE, &self.bootstrap);
        let began = now();
        let ended = grpcurl.output().expect("grpcurl starts");
        let printed = String::from_utf8_lossy(&ended.stdout);
        let header = |start: &str| {
            let value = printed.lines().find_map(|line| line.strip_prefix(start));
            value.map(str::to_owned)
        };
        let error = String::from_utf8_lossy(&ended.stderr).replace('\n', " ");
        Call {
            began,
            release: header("demo-release: "),
            instance: header("demo-instance: "),
            error: (!ended.status.success()).then_some(error),
        }
    }
}
