//! Clusters with TLS: certificates, roles, and refused clients.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::replica_processes::ReplicaProcesses;

use crate::process::{Done, run, trimtab};

mod kubernetes_secrets;
mod small_roles;

/// Three replicas with certificates from `trimtab cert cluster`.
struct SecureCluster {
    replicas: ReplicaProcesses,
    /// The JSON that each replica printed when it was ready.
    ready: Vec<Value>,
    directory: TempDir,
}

impl SecureCluster {
    fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts the replicas with these additional flags of `trimtab serve`.
    fn start_with(more: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let hosts = ["127.0.0.1"; 3];
        let certs = directory.path().join("certs");
        let cluster = ["cert", "cluster", "--out", certs.to_str().unwrap()];
        let made = run(&[&cluster[..], &hosts].concat());
        assert_eq!(made.code, Some(0), "{}", made.stderr);
        let mut replicas = ReplicaProcesses::on_loopback(3, directory.path());
        for id in replicas.ids() {
            let tls = certs.join(format!("replica-{id}"));
            let flags = ["--tls", tls.to_str().unwrap()];
            let others = ["--xds", "127.0.0.1:0", "--http", "127.0.0.1:0"];
            let flags = [&flags[..], &others, more, &["--output", "json"]].concat();
            replicas.start(id, trimtab(&[]), &flags);
        }
        let ids = replicas.ids();
        let ready = ids.iter().map(|id| replicas.process(*id).line());
        let ready = ready.map(|line| serde_json::from_str(&line).unwrap());
        Self {
            ready: ready.collect(),
            replicas,
            directory,
        }
    }

    /// Runs a command with the certificate in this directory. A relative path starts at `certs`.
    fn run_as(&self, certificate: &str, arguments: &[&str]) -> Done {
        let tls = self.directory.path().join("certs").join(certificate);
        let endpoints = self.replicas.endpoints();
        let flags = ["--endpoints", &endpoints, "--tls", tls.to_str().unwrap()];
        run(&[arguments, &flags].concat())
    }

    /// Issues a certificate for `role` with `trimtab cert issue`. `directory` is below `certs`.
    fn issue(&self, role: &str, directory: &str) {
        let certs = self.directory.path().join("certs");
        let (ca, out) = (certs.join("ca"), certs.join(directory));
        let issued = run(&[
            "cert",
            "issue",
            role,
            "--ca",
            ca.to_str().unwrap(),
            "--out",
            out.to_str().unwrap(),
        ]);
        assert_eq!(issued.code, Some(0), "{}", issued.stderr);
    }
}

#[test]
fn each_identity_may_do_what_its_role_allows_and_refusals_say_why() {
    let cluster = SecureCluster::start();
    let status = cluster.run_as(
        "operator-tester",
        &["cluster", "status", "--timeout", "20s"],
    );
    assert_eq!(status.code, Some(0), "{}", status.stderr);

    cluster.issue("service/catalog", "catalog");
    let switch = ["switch", "catalog", "v1"];
    let refused = cluster.run_as("catalog", &switch);
    assert_eq!(refused.code, Some(10), "{}", refused.stderr);
    for part in [
        "trimtab switch",
        "spiffe://trimtab/service/catalog",
        "operator/NAME",
        "--tls DIR",
    ] {
        assert!(refused.stderr.contains(part), "{part}: {}", refused.stderr);
    }
    let other = ["register", "cart", "v1", "127.0.0.1:1", "--timeout", "5s"];
    let refused = cluster.run_as("catalog", &other);
    assert_eq!(refused.code, Some(10), "{}", refused.stderr);
    assert!(refused.stderr.contains("not of cart"), "{}", refused.stderr);

    let revoke = ["auth", "revoke", "service/catalgo"];
    let misspelled = cluster.run_as("operator-tester", &revoke);
    assert_eq!(misspelled.code, Some(0), "{}", misspelled.stderr);
    let warning = "no client with this identity was connected";
    assert!(misspelled.stderr.contains(warning), "{}", misspelled.stderr);

    // Replicas refuse a change without TLS. The message names the reason.
    let endpoints = cluster.replicas.endpoints();
    let plain = run(&[&switch[..], &["--endpoints", &endpoints, "--timeout", "3s"]].concat());
    assert_eq!(plain.code, Some(9), "{}", plain.stderr);
    assert!(plain.stderr.contains("needs TLS"), "{}", plain.stderr);

    // Replicas also refuse a certificate of another CA.
    let others = Certificates::default();
    let foreign = others.of("operator/mallory");
    let refused = cluster.run_as(foreign.to_str().unwrap(), &switch);
    assert_eq!(refused.code, Some(9), "{}", refused.stderr);
}

#[test]
fn author_without_tls_cannot_look_like_an_operator() {
    let cluster = SecureCluster::start_with(&["--allow-plain-text"]);
    let endpoints = cluster.replicas.endpoints();
    let forged = ["--actor", "operator/tester", "--endpoints", &endpoints];
    let revoked = run(&[&["auth", "revoke", "service/cart"], &forged[..]].concat());
    assert_eq!(revoked.code, Some(0), "{}", revoked.stderr);
    let warning = "without --allow-plain-text";
    assert!(revoked.stderr.contains(warning), "{}", revoked.stderr);

    let list = cluster.run_as("operator-tester", &["auth", "revoked"]);
    let words: Vec<&str> = list.stdout.split_whitespace().collect();
    let author = "by a client without TLS (says: operator/tester)";
    assert!(words.join(" ").ends_with(author), "{}", list.stdout);
}

#[test]
fn certificate_is_replaced_only_by_one_that_others_accept() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    for ca in ["old", "next"] {
        let made = run(&["cert", "cluster", "127.0.0.1", "--out", &path(ca)]);
        assert_eq!(made.code, Some(0), "{}", made.stderr);
    }
    let replica = path("old/replica-1");
    let issue = |role: &str, ca: &str| {
        let arguments = [
            "cert",
            "issue",
            role,
            "--host",
            "127.0.0.1",
            "--output",
            "json",
        ];
        run(&[&arguments[..], &["--ca", &path(ca), "--out", &replica]].concat())
    };
    assert_eq!(issue("service/cart", "old/ca").code, Some(5));
    for host in [&[][..], &["--host", "registry-1:7070"]] {
        let arguments = [
            "cert",
            "issue",
            "replica/4",
            "--ca",
            &path("old/ca"),
            "--out",
            &path("new"),
        ];
        assert_eq!(run(&[&arguments, host].concat()).code, Some(2));
    }
    assert_eq!(issue("replica/1", "next/ca").code, Some(5));

    // If the directory trusts both CAs, `cert issue` keeps both.
    let ca = |file: &str| std::fs::read_to_string(path(file)).unwrap();
    let both = ca("old/ca/ca.crt") + &ca("next/ca/ca.crt");
    std::fs::write(path("old/replica-1/ca.crt"), both).unwrap();
    assert_eq!(issue("replica/1", "next/ca").json()["cas"], 2);
}

/// Connects to an address with `openssl s_client`. Returns its output.
pub(crate) fn openssl(address: &str, arguments: &[&str]) -> String {
    let connect = ["s_client", "-connect", address, "-ign_eof"];
    let done = Command::new("openssl")
        .args(connect)
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    let done = done.expect("openssl is installed");
    let printed = [done.stdout, done.stderr].concat();
    String::from_utf8_lossy(&printed).into_owned()
}

#[cfg(feature = "full")]
#[test]
fn every_port_refuses_clients_without_a_valid_certificate() {
    let cluster = SecureCluster::start_with(&["--revoked", "service/cart"]);
    cluster.issue("service/cart", "cart");
    let others = Certificates::default();
    let foreign = others.of("operator/mallory");
    let file = |directory: &Path, name| directory.join(name).to_str().unwrap().to_owned();
    let foreign = (file(&foreign, "tls.crt"), file(&foreign, "tls.key"));
    let cart = cluster.directory.path().join("certs/cart");
    let revoked = (file(&cart, "tls.crt"), file(&cart, "tls.key"));
    for port in ["address", "xds", "http"] {
        let address = cluster.ready[0][port].as_str().unwrap();
        let old = openssl(address, &["-tls1_2"]);
        assert!(old.contains("alert protocol version"), "{port}: {old}");
        // Probes have no certificate. cli/tests/web checks that they can do nothing else.
        if port != "http" {
            let anonymous = openssl(address, &["-tls1_3"]);
            let is_refused = anonymous.contains("SSL alert number 116");
            assert!(is_refused, "{port}: {anonymous}");
        }
        for ((certificate, key), alert) in [(&foreign, 48), (&revoked, 44)] {
            let refused = openssl(address, &["-tls1_3", "-cert", certificate, "-key", key]);
            let alert = format!("SSL alert number {alert}");
            assert!(refused.contains(&alert), "{port}: {refused}");
        }
    }
}

#[test]
fn key_is_written_only_where_other_users_cannot_read_or_replace_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let certs = path("certs");
    let made = run(&["cert", "cluster", "127.0.0.1", "--out", &certs]);
    assert_eq!(made.code, Some(0), "{}", made.stderr);
    let (ca, shared, own) = (path("certs/ca"), path("shared"), path("own"));
    let issue = |out: &str| run(&["cert", "issue", "service/cart", "--ca", &ca, "--out", out]);
    std::fs::create_dir(&shared).unwrap();
    std::fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
    let refused = issue(&shared);
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("other users can write"),
        "{}",
        refused.stderr
    );
    assert_eq!(std::fs::read_dir(&shared).unwrap().count(), 0);

    // A named pipe in place of a file would never return anything.
    std::fs::create_dir(&own).unwrap();
    let pipe = Command::new("mkfifo").arg(path("own/ca.crt")).status();
    assert!(pipe.unwrap().success());
    assert_eq!(issue(&own).code, Some(0));
    // A renewal may write to a directory that other users can write to: they had the old key.
    std::fs::set_permissions(&own, Permissions::from_mode(0o777)).unwrap();
    assert_eq!(issue(&own).code, Some(0));
}
