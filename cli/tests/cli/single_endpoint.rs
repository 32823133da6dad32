//! Tests that clients behind a TCP load balancer fail over from a partitioned replica.

use std::time::Duration;

use serde_json::{Value, json};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::instance::Instance;
use trimtab_tests::process::{CommandOutput, Process};
use trimtab_tests::proxy::Proxy;
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, run, start, trimtab};

/// How long a follower takes to detect a partition. Long enough to keep the leader stable.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Three replicas behind a load balancer.
struct LoadBalancedCluster {
    balancer: Proxy,
    /// Each replica's client-facing address.
    addresses: Vec<String>,
    /// Proxies that carry traffic between replicas.
    links: Vec<Proxy>,
    /// Index of the follower that receives each command's first connection.
    follower: usize,
    _replicas: Registry,
}

impl LoadBalancedCluster {
    fn start() -> Self {
        let addresses: Vec<String> = (0..3).map(|_| unused_address().to_string()).collect();
        let link = |address: &String| Proxy::start(&[address]);
        let links: Vec<Proxy> = addresses.iter().map(link).collect();
        let peers = links.iter().map(|link| link.address().parse().unwrap());
        let mut replicas = Harness::at(peers)
            .election_timeout(ELECTION_TIMEOUT)
            .prepare(TRIMTAB);
        for (id, address) in (1..).zip(&addresses) {
            replicas.launch_with(id, trimtab(&[]), &["--listen", address]);
        }
        replicas.wait_until_ready(&[1, 2, 3]);
        let leader = wait_until("a leader", || {
            let status = run(&["cluster", "status", "--output=json", "-e", &addresses[0]]);
            serde_json::from_str::<Value>(&status.stdout).ok()?["leader_id"].as_u64()
        });
        let follower = leader as usize % 3;
        Self {
            balancer: Proxy::start(&[&addresses[follower]]),
            addresses,
            links,
            follower,
            _replicas: replicas,
        }
    }

    /// Adds every replica to the load balancer, with the follower first.
    fn use_all_replicas(&self) {
        let mut targets: Vec<&str> = self.addresses.iter().map(String::as_str).collect();
        targets.rotate_left(self.follower);
        self.balancer.set_targets(&targets);
    }

    fn start_command(&self, arguments: &[&str]) -> Process {
        start(&[arguments, &["-e", &self.balancer.address()]].concat())
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.use_all_replicas();
        run(&[arguments, &["-e", &self.balancer.address()]].concat())
    }

    fn run_at_follower(&self, arguments: &[&str]) -> CommandOutput {
        run(&[arguments, &["-e", &self.addresses[self.follower]]].concat())
    }
}

#[test]
fn clients_behind_load_balancer_fail_over_from_partitioned_replica() {
    let mut registry = LoadBalancedCluster::start();
    let instances = ["v1", "v2"].map(|group| Instance::start(group, group));
    let _registered = instances.each_ref().map(|instance| {
        let (group, address) = (&instance.group, instance.address());
        let held = registry.start_command(&[
            "register",
            "catalog",
            group,
            &address,
            "--check=none",
            "--id",
            group,
        ]);
        assert!(held.line().contains(group));
        held
    });
    let caller = ["demo", "caller", "catalog", "--name=web", "--rate=10"];
    let _caller = registry.start_command(&caller);
    let watch = registry.start_command(&["watch", "catalog"]);
    assert!(watch.line().contains("v1 100%"));
    wait_until("the caller", || {
        let status = registry.run_at_follower(&["status", "catalog", "--output=json"]);
        (status.json()["callers"] == 1).then_some(())
    });
    let switched = registry.run_at_follower(&["switch", "catalog", "v2", "--wait"]);
    assert_eq!(switched.code, Some(0), "{}", switched.stderr);
    while !watch.line().contains("v2 100%") {}
    let waits = registry.start_command(&["wait", "catalog", "v3", "--timeout=100s"]);

    // Partition the follower, which all clients are connected to.
    registry.links.remove(registry.follower);
    let rollback = registry.run(&["rollback", "catalog", "v2", "--wait"]);
    assert_eq!(rollback.code, Some(0), "{}", rollback.stderr);
    let report = &rollback.stderr;
    assert!(report.contains("on 1 of 1 callers"), "{report}");
    while !watch.line().contains("v1 100%") {}

    let address = unused_address().to_string();
    let _v3 = registry.start_command(&["register", "catalog", "v3", &address, "--check=none"]);
    assert!(waits.line().contains("1 ready"));

    // Check that the keepalive streams failed over too. Query the leader directly, because
    // `registry.run` would keep pointing the load balancer, and thus the instances, at the
    // follower.
    let leader = &registry.addresses[(registry.follower + 2) % 3];
    wait_until("keepalive streams at the other replicas", || {
        let status = run(&["cluster", "status", "--output=json", "-e", leader]).json();
        let replicas = status["replicas"].as_array().unwrap().iter();
        let streams = replicas.filter_map(|replica| replica["keepalive_streams"].as_u64());
        (streams.sum::<u64>() == 3).then_some(())
    });
    let view = registry
        .run(&["resolve", "catalog", "--output=json"])
        .json();
    assert_eq!(view["route"]["weights"], json!({"v1": 10_000}));
    assert_eq!(view["instances"].as_array().unwrap().len(), 3);
}

#[test]
fn commands_warn_when_their_only_replica_is_partitioned() {
    let mut registry = LoadBalancedCluster::start();
    let address = unused_address().to_string();
    let held = registry.start_command(&["register", "catalog", "v1", &address, "--check=none"]);
    held.line();
    registry.links.remove(registry.follower);
    let commands: [&[&str]; 6] = [
        &["resolve", "catalog"],
        &["history", "catalog"],
        &["policy", "catalog"],
        &["wait", "catalog", "v1"],
        &["cluster", "history"],
        &["resolve", "unknown", "--timeout=1s"],
    ];
    let is_reported = |command: &[&str]| {
        let stderr = registry.run_at_follower(command).stderr;
        let is_reported = stderr.contains("no leader") || stderr.contains("no quorum");
        is_reported.then_some(()).ok_or(stderr)
    };
    wait_until("no leader", || is_reported(commands[0]).ok());
    for command in commands {
        assert_eq!(is_reported(command), Ok(()), "{command:?}");
    }
    let watch = registry.start_command(&["watch", "catalog"]);
    while !watch.line().contains("no leader") {}
}
