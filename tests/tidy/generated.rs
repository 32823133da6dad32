//! Checks the generated Rust code of the protocols. The code is committed, so a build of Trimtab
//! needs no protocol compiler. This test generates the code again from the `.proto` files.
//! `TRIMTAB_BLESS=1` updates the committed files.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost::Message as _;
use prost_types::FileDescriptorSet;

mod json;
mod openapi;
mod pages;

/// The `.proto` files of Trimtab's own protocols, and of the supported part of xDS.
const PROTO: &[&str] = &[
    "trimtab/v1/discovery_service.proto",
    "trimtab/v1/registration_service.proto",
    "trimtab/v1/routing_service.proto",
    "trimtab/v1/rollout_service.proto",
    "trimtab/v1/cluster_service.proto",
    "trimtab/v1/source_service.proto",
    "trimtab/v1/monitoring.proto",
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

#[test]
fn generated_code_is_that_of_the_proto_files() {
    let root = super::root();
    // Use maps that are sorted by key, so that equal messages have equal bytes.
    let own = tonic_prost_build::configure().btree_map(".");
    // Crates without I/O use only the messages.
    let own = own
        .client_mod_attribute(".", "#[cfg(feature = \"grpc\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"grpc\")]");
    let descriptors = compile(&root.join("proto"), PROTO);
    let wrong = [
        differences(
            json::derive(own, &descriptors),
            descriptors,
            &root.join("proto/src/generated"),
        ),
        differences(
            tonic_prost_build::configure().build_server(false),
            compile(&root.join("bench/proto"), BENCH),
            &root.join("bench/src/backends/generated"),
        ),
    ]
    .concat();
    assert!(
        wrong.is_empty(),
        "these files differ from the .proto files: {wrong:#?}\nto update them: \
         TRIMTAB_BLESS=1 cargo test --test tidy -- generated_code"
    );
}

/// Replicas serve these descriptors by gRPC reflection.
#[test]
fn generated_code_has_the_descriptors_of_the_public_api() {
    let proto = super::root().join("proto");
    let mut public = PROTO.to_vec();
    public.retain(|file| file.starts_with("trimtab/v1/"));
    let encoded = compile(&proto, &public).encode_to_vec();
    let path = proto.join("src/trimtab.v1.binpb");
    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        fs::write(&path, &encoded).expect("writable");
    }
    assert!(
        fs::read(&path).expect("readable") == encoded,
        "{} differs from the .proto files. To update it: \
         TRIMTAB_BLESS=1 cargo test --test tidy -- generated_code",
        path.display()
    );
}

fn compile(include: &Path, protos: &[&str]) -> FileDescriptorSet {
    let mut descriptors = protox::compile(protos, [include]).expect("valid .proto files");
    // Remove the comments. They stay in the .proto files.
    descriptors
        .file
        .iter_mut()
        .for_each(|file| file.source_code_info = None);
    descriptors
}

/// Returns the files in `committed` that differ from the code generated for `descriptors`. If
/// `TRIMTAB_BLESS` is set, updates them instead.
fn differences(
    compiler: tonic_prost_build::Builder,
    descriptors: FileDescriptorSet,
    committed: &Path,
) -> Vec<String> {
    let generated = tempfile::tempdir().expect("a temporary directory");
    compiler
        // Use `Bytes`, so that views and log entries are shared instead of copied.
        .bytes(".")
        .out_dir(generated.path())
        .compile_fds(descriptors)
        .expect("generated code");

    let names: BTreeSet<String> = [generated.path(), committed]
        .into_iter()
        .flat_map(|directory| fs::read_dir(directory).expect("readable"))
        .map(|entry| {
            entry
                .expect("readable")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    let mut wrong = Vec::new();
    for name in names {
        let new = fs::read_to_string(generated.path().join(&name)).ok();
        let path = committed.join(&name);
        if new == fs::read_to_string(&path).ok() {
            continue;
        }
        if std::env::var_os("TRIMTAB_BLESS").is_none() {
            wrong.push(path.display().to_string());
            continue;
        }
        match new {
            Some(new) => fs::write(&path, new),
            None => fs::remove_file(&path),
        }
        .expect("writable");
    }
    wrong
}
