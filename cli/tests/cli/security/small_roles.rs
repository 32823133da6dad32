//! Deployers change only their own services, and backup jobs only save snapshots.

use trimtab_tests::process::Process;

use super::SecureCluster;
use crate::process::start;

const OPERATOR: &str = "operator-tester";

impl SecureCluster {
    /// Registers the instance `GROUP` of a service.
    fn register(&self, service: &str, group: &str, port: u16) -> Process {
        let tls = self.directory.path().join("certs").join(OPERATOR);
        let (address, endpoints) = (format!("127.0.0.1:{port}"), self.replicas.endpoints());
        let flags = ["--endpoints", &endpoints, "--tls", tls.to_str().unwrap()];
        let register = ["register", service, group, &address, "--id", group];
        let instance = start(&[&register[..], &flags].concat());
        instance.line();
        instance
    }

    /// Runs a command line, checks its exit code, and returns its stderr.
    #[track_caller]
    fn expect(&self, certificate: &str, code: i32, line: &str) -> String {
        let done = self.run_as(certificate, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(done.code, Some(code), "{line}: {}", done.stderr);
        done.stderr
    }
}

#[test]
fn deployer_changes_its_services_and_reaches_no_others() {
    let cluster = SecureCluster::start();
    let groups = ["v1", "v2", "v3"].into_iter();
    let groups = groups.flat_map(|group| [("cart", group), ("pay", group)]);
    let _instances: Vec<Process> = (groups.zip(9001..))
        .map(|((service, group), port)| cluster.register(service, group, port))
        .collect();
    cluster.issue("deployer/cart", "cart");
    cluster.issue("deployer/cart/pay", "both");
    let refused = |line: &str, reason: &str| {
        for line in [line.to_owned(), format!("{line} --dry-run")] {
            let error = cluster.expect("cart", 10, &line);
            assert!(error.contains(reason), "{line}: {error}");
        }
    };

    for line in [
        "switch pay v2",
        "switch cart=v2 pay=v2",
        "rollback cart=v2 pay=v2",
        "policy pay --warm-up 7s",
        "rules pay --header x-tester=ann --to v2",
        "instance drain pay v2",
        "teardown pay v3 --force",
        "rollout start cart=v2 pay=v2",
    ] {
        refused(line, "may change cart, not pay");
    }
    refused("forget cart", "operator/NAME");

    cluster.expect(
        "both",
        0,
        "rollout start cart=v2 pay=v2 --steps 5% --pause-at 5%",
    );
    for line in [
        "rollout pause cart",
        "rollout promote cart",
        "rollout abort cart",
        "rollback cart",
        "switch cart v1",
        "rollout start cart v3 --replace",
    ] {
        refused(line, "not pay, which is in one rollout with cart");
    }
    // These leave the rollout alone.
    cluster.expect("cart", 0, "policy cart --warm-up 7s --no-wait");
    cluster.expect("cart", 0, "instance drain cart v3 --no-wait");
    cluster.expect("cart", 0, "instance undrain cart v3 --no-wait");

    cluster.expect("both", 0, "rollout promote cart --all --force --no-wait");
    refused("rollout abort cart", "in one rollout with cart");
    for line in [
        "rollback cart v2 --no-wait",
        "rollout start cart v3",
        "rollout abort cart --no-wait",
        "teardown cart v3 --force --no-wait",
    ] {
        cluster.expect("cart", 0, line);
    }
    let pay = cluster.run_as("cart", &["status", "pay", "--output", "json"]);
    assert_eq!(pay.json()["route"]["weights"]["v2"], 10_000);
}

#[test]
fn backup_job_saves_a_snapshot_and_does_nothing_else() {
    let cluster = SecureCluster::start();
    cluster.issue("backup/cron", "backup");
    let file = cluster.directory.path().join("registry.snap");
    let saved = cluster.run_as("backup", &["snapshot", "save", file.to_str().unwrap()]);
    assert_eq!(saved.code, Some(0), "{}", saved.stderr);
    cluster.expect("backup", 10, "services");
    cluster.expect("backup", 10, "cluster remove 3");
}
