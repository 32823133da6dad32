//! Checks the trimmed-down xDS messages in `proto` against the official definitions.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use prost::Message;
use trimtab_tests::process::command;

use crate::installs::Installs;

const PROTO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto");
const COMPARE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/protos.py"
);
const OURS: &[&str] = &[
    "envoy/service/discovery/v3/ads.proto",
    "envoy/service/load_stats/v3/lrs.proto",
    "trimtab/xds/v1/resources.proto",
    "trimtab/xds/v1/metrics.proto",
];

pub(crate) fn run(installs: &Installs, _: &Path) {
    let ours = protox::compile(OURS, [PROTO]).expect("valid .proto files");
    let mut compare = command(&installs.python)
        .arg(COMPARE)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("python starts");
    let mut stdin = compare.stdin.take().expect("a piped stdin");
    stdin.write_all(&ours.encode_to_vec()).expect("written");
    drop(stdin);
    let output = compare.wait_with_output().expect("protos.py ends");
    let differences = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{differences}");
}
