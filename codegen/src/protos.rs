//! Generates Rust bindings from the `.proto` files.

use std::fs;
use std::path::Path;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic_prost_build::Builder;

use crate::{Files, json, root};

/// The `.proto` files for Trimtab's own protocols and the supported subset of xDS.
pub(crate) const TRIMTAB_PROTOS: &[&str] = &[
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

/// The subset of etcd's API used by the benchmarks, which only need a client.
const BENCH_PROTOS: &[&str] = &["etcd.proto"];

pub(crate) fn files() -> Files {
    // `BTreeMap` makes the encoding deterministic. Clients and servers are feature-gated because
    // the crates that do no I/O only need the messages.
    let builder = tonic_prost_build::configure()
        .btree_map(".")
        .client_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]");
    let descriptors = compile("proto", TRIMTAB_PROTOS);
    let builder = json::derive(builder, &descriptors);
    let mut files = generate(builder, descriptors, "proto/src/generated");

    files.extend(generate(
        tonic_prost_build::configure().build_server(false),
        compile("bench/proto", BENCH_PROTOS),
        "bench/src/backends/generated",
    ));

    // Replicas serve these descriptors through gRPC reflection.
    let mut public = TRIMTAB_PROTOS.to_vec();
    public.retain(|file| file.starts_with("trimtab/v1/"));
    let descriptors = compile("proto", &public).encode_to_vec();
    files.insert("proto/src/trimtab.v1.binpb".into(), descriptors);
    files
}

/// Compiles `protos` to descriptors, stripping comments to keep them out of the generated code.
fn compile(include: &str, protos: &[&str]) -> FileDescriptorSet {
    let mut descriptors =
        protox::compile(protos, [root().join(include)]).expect("failed to compile .proto files");
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    descriptors
}

fn generate(builder: Builder, descriptors: FileDescriptorSet, directory: &str) -> Files {
    let output = tempfile::tempdir().expect("failed to create a temporary directory");
    builder
        // `Bytes` lets views and log entries be shared without copying.
        .bytes(".")
        .out_dir(output.path())
        .compile_fds(descriptors)
        .expect("failed to generate bindings");

    fs::read_dir(output.path())
        .expect("failed to list generated files")
        .map(|entry| {
            let entry = entry.expect("failed to list generated files");
            let content = fs::read(entry.path()).expect("failed to read generated file");
            (Path::new(directory).join(entry.file_name()), content)
        })
        .collect()
}
