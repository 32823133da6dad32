//! Tests that Secrets from `trimtab cert kubernetes` work when mounted, including after renewal.

use std::fs;
use std::path::Path;

use serde_json::Value;

use trimtab_tests::harness::Harness;

use crate::process::{TRIMTAB, run, trimtab};

/// Writes a Secret's files to `directory`, as the kubelet does.
fn mount(secret: &Value, directory: &Path) -> String {
    fs::create_dir_all(directory).unwrap();
    for (name, contents) in secret["stringData"].as_object().unwrap() {
        fs::write(directory.join(name), contents.as_str().unwrap()).unwrap();
    }
    directory.to_str().unwrap().to_owned()
}

#[test]
fn secrets_omit_ca_key_and_stay_compatible_after_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let certs = path("certs").to_str().unwrap().to_owned();
    let command = [
        "cert",
        "kubernetes",
        "--namespace",
        "infra",
        "--out",
        &certs,
    ];
    let first = run(&[&command[..], &["--new-ca"]].concat()).json();
    let renewed = run(&command).json();
    let ca_key = fs::read_to_string(path("certs/ca/ca.key")).unwrap();
    assert!(!first.to_string().contains(ca_key.lines().nth(2).unwrap()));
    let (replica, sync) = (&first["items"][0], &renewed["items"][1]);
    assert_eq!(replica["metadata"]["name"], "trimtab-replica");
    assert_eq!(sync["metadata"]["name"], "trimtab-sync");
    assert_eq!(sync["metadata"]["namespace"], "infra");
    assert_ne!(replica, &renewed["items"][0]);

    let mut registry = Harness::replicas(1).prepare(TRIMTAB);
    let tls = mount(replica, &path("replica"));
    registry
        .launch_with(1, trimtab(&[]), &["--tls", &tls])
        .line();
    let sync = mount(sync, &path("sync"));
    let printed = run(&["cert", "show", &sync, "--output", "json"]).json();
    assert_eq!(printed["role"], "source/kubernetes");
    for tls in [sync, format!("{certs}/operator")] {
        let status = run(&[
            "status",
            "--endpoints",
            &registry.endpoints(),
            "--tls",
            &tls,
        ]);
        assert_eq!(status.code, Some(0), "{}", status.stderr);
    }
}

/// Applying Secrets from a different CA would lock every client out of a running registry.
#[test]
fn ca_is_only_generated_on_request_and_never_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let out = format!("--out={}", certs.display());
    let renew = ["cert", "kubernetes", "--namespace=infra", &out];
    let install = [&renew[..], &["--new-ca"]].concat();
    let assert_rejected = |command: &[&str]| {
        let output = run(command);
        assert_eq!((output.code, &*output.stdout), (Some(1), ""), "{command:?}");
    };

    assert_rejected(&renew);
    assert!(!certs.exists());

    assert_eq!(run(&install).code, Some(0));
    let ca_key = fs::read(certs.join("ca/ca.key")).unwrap();
    assert_rejected(&install);
    assert_eq!(fs::read(certs.join("ca/ca.key")).unwrap(), ca_key);

    // The operator certificate still shows that this directory belongs to a registry.
    fs::remove_dir_all(certs.join("ca")).unwrap();
    assert_rejected(&renew);
    assert_rejected(&install);
}
