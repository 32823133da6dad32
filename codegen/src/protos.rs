//! Generates the Rust code of the protocols from the `.proto` files.

use std::fs;
use std::path::Path;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic_prost_build::Builder;

use crate::{Files, json, root};

/// The `.proto` files of Trimtab's own protocols, and of the supported part of xDS.
pub(crate) const PROTO: &[&str] = &[
    "trimtab/v1/discovery_service.proto",
    "trimtab/v1/registration_service.proto",
    "trimtab/v1/routing_service.proto",
    "trimtab/v1/rollout_service.proto",
    "trimtab/v1/cluster_service.proto",
    "trimtab/v1/source_service.proto",
    "trimtab/screens/v1alpha1/screens.proto",
    "trimtab/internal/v1/peer_service.proto",
    "trimtab/internal/v1/snapshot_file.proto",
    "trimtab/demo/v1/catalog_service.proto",
    "trimtab/demo/v1/inventory_service.proto",
    "trimtab/xds/v1/resources.proto",
    "trimtab/xds/v1/metrics.proto",
    "envoy/service/discovery/v3/ads.proto",
    "envoy/service/load_stats/v3/lrs.proto",
];

/// The part of etcd's API that the benchmarks use. The load generator is only a client of it.
const BENCH: &[&str] = &["etcd.proto"];

pub(crate) fn files() -> Files {
    // Maps are sorted by key, so that equal messages have equal bytes. The services are behind a
    // feature, because crates without I/O use only the messages.
    let builder = tonic_prost_build::configure()
        .btree_map(".")
        .client_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]");
    let descriptors = compile("proto", PROTO);
    let builder = json::derive(builder, &descriptors);
    let mut files = generate(builder, descriptors, "proto/src/generated");

    files.extend(generate(
        tonic_prost_build::configure().build_server(false),
        compile("bench/proto", BENCH),
        "bench/src/backends/generated",
    ));

    // Replicas serve these descriptors by gRPC reflection.
    let mut public = PROTO.to_vec();
    public.retain(|file| file.starts_with("trimtab/v1/"));
    let descriptors = compile("proto", &public).encode_to_vec();
    files.insert("proto/src/trimtab.v1.binpb".into(), descriptors);
    files
}

/// The descriptors have no comments. These stay in the `.proto` files.
fn compile(include: &str, protos: &[&str]) -> FileDescriptorSet {
    let mut descriptors =
        protox::compile(protos, [root().join(include)]).expect("valid .proto files");
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    descriptors
}

fn generate(builder: Builder, descriptors: FileDescriptorSet, directory: &str) -> Files {
    let output = tempfile::tempdir().expect("a temporary directory");
    builder
        // With `Bytes`, views and log entries are shared instead of copied.
        .bytes(".")
        .out_dir(output.path())
        .compile_fds(descriptors)
        .expect("generated code");

    fs::read_dir(output.path())
        .expect("the temporary directory")
        .map(|entry| {
            let entry = entry.expect("a generated file");
            let content = fs::read(entry.path()).expect("a generated file");
            (Path::new(directory).join(entry.file_name()), content)
        })
        .collect()
}
