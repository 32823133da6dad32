//! Tests route changes while replicas crash or hang.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use trimtab_client::Client;
use trimtab_proto::v1::ChangeOptions;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::instance::Instance;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::hung_replica::{send, switch};
use crate::process::{TRIMTAB, start, start_registry};

/// Instance addresses for tests without callers.
pub(crate) const UNREACHABLE: [&str; 2] = ["127.0.0.1:9001", "127.0.0.1:9002"];

/// Registers one `catalog` instance each for v41 and v42, using the given replicas.
pub(crate) fn register(registry: &Registry, ids: &[u64], addresses: [&str; 2]) -> Vec<Process> {
    let endpoints = registry.endpoints_for(ids);
    let instances = [("v41", addresses[0]), ("v42", addresses[1])];
    let held = instances.map(|(group, address)| {
        let register = ["register", "catalog", group, address, "--check=none"];
        let held = start(&[&register[..], &["--endpoints", &endpoints]].concat());
        held.line();
        held
    });
    held.into()
}

#[test]
fn all_callers_ack_change_after_follower_crash() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    let faulty = registry.others(&[registry.leader()])[0];
    let others = registry.others(&[faulty]);
    let instances = ["v41", "v42"].map(|group| Instance::start(group, group));
    let addresses = instances.each_ref().map(Instance::address);
    let _registered = register(&registry, &others, addresses.each_ref().map(String::as_str));
    // Use enough callers that some connect to the replica that will crash.
    let runtime = Runtime::new().unwrap();
    let endpoints = registry.endpoints_for(&[1, 2, 3]);
    let callers = [(); 8].map(|()| {
        runtime.block_on(async {
            let client = Client::new(&endpoints).unwrap();
            client.service("catalog").connect().await.unwrap()
        })
    });
    let status = registry.run_at(&others, &["status", "catalog", "--output", "json"]);
    assert_eq!(status.json()["callers"], callers.len());

    registry.launch(faulty);
    let done = registry.run_at(&others, &["switch", "catalog", "v42", "--wait"]);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert!(done.stderr.contains("8 of 8 callers"), "{}", done.stderr);
}

#[test]
fn changes_succeed_right_after_the_leader_froze() {
    let registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let _instances = register(&registry, &[1, 2, 3], UNREACHABLE);
    // List the frozen leader second in `--endpoints`, and then first.
    for (position, group) in [(1, "v42"), (0, "v41")] {
        let frozen = registry.leader();
        let mut ids = registry.others(&[frozen]);
        ids.insert(position, frozen);
        registry.freeze(frozen);
        let started = Instant::now();
        // Use `--force`, because an instance on the previously frozen replica may still be suspect.
        let done = registry.run_at(&ids, &["switch", "catalog", group, "--no-wait", "--force"]);
        let elapsed = started.elapsed();
        registry.thaw(frozen);
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert!(
            elapsed < Duration::from_secs(10),
            "{elapsed:?}: {}",
            done.stderr
        );
    }
}

#[test]
fn follower_forwards_change_to_new_leader_when_old_one_freezes() {
    let registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let _instances = register(&registry, &[1, 2, 3], UNREACHABLE);
    let frozen = registry.leader();
    let follower = registry.endpoints_for(&registry.others(&[frozen])[..1]);
    let options = ChangeOptions {
        request_id: "deploy-42".into(),
        ..ChangeOptions::default()
    };
    let runtime = Runtime::new().unwrap();
    registry.freeze(frozen);
    let requested = send(&runtime, &follower, |mut client| async move {
        client.shift(switch("v42", options)).await
    });
    let applied = runtime.block_on(requested).unwrap().unwrap();
    assert_eq!(applied.changes.len(), 1);
}

/// Changes are retried for 30 seconds by default.
#[test]
fn change_survives_brief_quorum_loss() {
    let mut registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let _instances = register(&registry, &[1, 2, 3], UNREACHABLE);
    for id in [1, 2] {
        registry.freeze(id);
    }
    let endpoints = registry.endpoints_for(&[1, 2, 3]);
    let switch = ["switch", "catalog", "v42", "--endpoints", &endpoints];
    let mut change = start(&switch);
    std::thread::sleep(Duration::from_secs(7));
    for id in [1, 2] {
        registry.launch(id);
    }
    assert_eq!(change.wait().code(), Some(0));
}

#[test]
fn change_waits_for_callers_to_reconnect_after_restart() {
    let mut registry = start_registry();
    let instances = ["v41", "v42"].map(|group| Instance::start(group, group));
    let _registered = [("v41", &instances[0]), ("v42", &instances[1])]
        .map(|(group, instance)| registry.register("catalog", group, group, &instance.address()));
    let runtime = Runtime::new().unwrap();
    let _caller = runtime.block_on(async {
        let client = Client::new(&registry.endpoints()).unwrap();
        client.service("catalog").connect().await.unwrap()
    });
    let kept = registry.data_dir(1).join("callers");
    let is_kept = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("catalog");
    wait_until("the caller in the callers file", || {
        std::fs::read(&kept).is_ok_and(is_kept).then_some(())
    });
    registry.start(&[1]);
    let done = registry.run(&["switch", "catalog", "v42", "--wait"]);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert!(done.stderr.contains("1 of 1 callers"), "{}", done.stderr);
}
