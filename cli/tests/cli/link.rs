//! Tests for `trimtab link`, using two registries.

use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;
use trimtab_tests::watch_stream::Watch;

use crate::process::{TRIMTAB, start_registry};

fn server(registry: &Registry, group: &str) -> Process {
    let process = registry.start_command(&["demo", "server", "cart", group, &format!("{group}-0")]);
    process.line();
    process
}

fn link(into: &Registry, region: &str, from: &Registry) -> Process {
    into.json(&["source", "allow", "cart", &format!("link.{region}")]);
    into.start_command(&["link", region, "--from", &from.endpoints()])
}

/// Waits for the imported instances to match `ids` exactly.
fn wait_until_imported(registry: &Registry, ids: &[&str]) {
    registry.until(&["resolve", "cart"], |view| {
        let all = view["instances"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|instance| instance["id"].as_str());
        all.filter(|id| id.starts_with("link."))
            .eq(ids.iter().copied())
    });
}

fn has_alarm(status: &Value, kind: &str) -> bool {
    status["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .any(|alarm| alarm["kind"] == kind)
}

#[test]
fn remote_group_imports_control_and_cannot_be_given_weight() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = ["v1", "v2"].map(|group| server(&west, group));
    let [old, new] = ["v1", "v2"].map(|group| server(&east, group));
    east.json(&["switch", "cart", "v2"]);
    west.json(&["canary", "cart", "v2", "--share", "50%"]);
    let _copies = [link(&east, "west", &west), link(&east, "west", &west)];
    wait_until_imported(&east, &["link.west.v1-0"]);
    for line in [
        "switch cart link.west --force",
        "canary cart link.west --share 5%",
        "shift cart v2=50 link.west=50",
        "rollout start cart link.west",
        "teardown cart link.west --force",
        "register cart link.east 127.0.0.1:9 --check=none",
    ] {
        let rejected = east.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(rejected.code, Some(1), "{line}: {}", rejected.stderr);
        assert!(
            rejected.stderr.contains("another region"),
            "{line}: {}",
            rejected.stderr
        );
    }

    assert_eq!([old.terminate(), new.terminate()], [Some(0); 2]);
    east.until(&["status", "cart"], |status| {
        has_alarm(status, "failed_over")
    });
    // The remote region deploys a new release while it's serving the failover traffic.
    west.json(&["switch", "cart", "v2", "--wait"]);
    wait_until_imported(&east, &["link.west.v2-0"]);
    east.json(&["policy", "cart", "--fallback", "none"]);
    east.until(&["status", "cart"], |status| {
        has_alarm(status, "service_down")
    });
    let checked = east.run(&["check", "cart"]).stdout;
    assert!(
        checked.contains("the policy for cart does not allow failover"),
        "{checked}"
    );

    let _returned = ["v1", "v2"].map(|group| server(&east, group));
    east.json(&["rollback", "cart"]);
    assert_eq!(
        east.json(&["status", "cart"])["route"]["weights"]["v1"],
        10_000
    );
}

#[test]
fn bidirectional_links_do_not_deadlock() {
    let (east, west) = (start_registry(), start_registry());
    let _servers = [&east, &west].map(|registry| ["v1", "v2"].map(|group| server(registry, group)));
    let links = [link(&east, "west", &west), link(&west, "east", &east)];
    wait_until_imported(&east, &["link.west.v1-0"]);
    wait_until_imported(&west, &["link.east.v1-0"]);
    let jobs =
        [&east, &west].map(|registry| registry.start_command(&["switch", "cart", "v2", "--wait"]));
    for mut job in jobs {
        assert!(job.wait().success());
    }
    wait_until_imported(&east, &["link.west.v2-0"]);
    wait_until_imported(&west, &["link.east.v2-0"]);

    // Freezing the links simulates a network that drops all packets.
    links.iter().for_each(|link| link.signal(Signal::STOP));
    let done = west.run(&["rollback", "cart", "v2", "--wait", "--timeout=1m"]);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert!(
        (done.stdout + &done.stderr).contains("link.west"),
        "output should mention the link"
    );
    east.until(&["status", "cart"], |status| {
        has_alarm(status, "failover_unavailable")
    });
    wait_until_imported(&east, &["link.west.v2-0"]);
    links.iter().for_each(|link| link.signal(Signal::CONT));
    wait_until_imported(&east, &["link.west.v1-0"]);
    east.until(&["status", "cart"], |status| {
        !has_alarm(status, "failover_unavailable")
    });
}

#[test]
fn link_requires_existing_service_and_operator_approval() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = server(&west, "v1");
    let _link = link(&east, "west", &west);
    east.until(&["source", "list"], |list| {
        list["sources"][0]["active"]
            .as_str()
            .is_some_and(|name| !name.is_empty())
    });
    east.run(&["resolve", "cart", "--output=json"])
        .assert_error(1, "not_found");
    let _local = server(&east, "v7");
    wait_until_imported(&east, &["link.west.v1-0"]);
    east.json(&["source", "deny", "cart", "link.west"]);
    wait_until_imported(&east, &[]);
}

#[test]
fn link_imports_the_next_release_if_the_oldest_one_is_down() {
    let (east, west) = (start_registry(), start_registry());
    let [old, _new] = ["v1", "v2"].map(|group| server(&west, group));
    let _local = server(&east, "v7");
    west.json(&["canary", "cart", "v2", "--share", "90%", "--force"]);
    let _link = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.v1-0"]);
    assert_eq!(old.terminate(), Some(0));
    wait_until_imported(&east, &["link.west.v2-0"]);
}

#[test]
fn newly_allowed_service_has_alarm_until_link_imports_it() {
    let (east, west) = (start_registry(), start_registry());
    let _local = server(&east, "v7");
    let _link = east.start_command(&["link", "west", "--from", &west.endpoints()]);
    east.until(&["source", "list"], |list| {
        list["sources"][0]["name"] == "link.west"
    });

    east.json(&["source", "allow", "cart", "link.west"]);
    assert!(has_alarm(
        &east.json(&["status", "cart"]),
        "failover_unavailable"
    ));
    let checked = east.run(&["check", "cart"]).stdout;
    assert!(
        checked.contains("× alarms: cart: cart cannot fail over"),
        "{checked}"
    );

    let _remote = server(&west, "v1");
    wait_until_imported(&east, &["link.west.v1-0"]);
    assert!(!has_alarm(
        &east.json(&["status", "cart"]),
        "failover_unavailable"
    ));
}

#[test]
fn link_rejects_its_own_registry() {
    let east = start_registry();
    let rejected = east.run(&["link", "west", "--from", &east.endpoints()]);
    assert_eq!(rejected.code, Some(2), "{}", rejected.stderr);
    assert!(
        rejected.stderr.contains("points to the local registry"),
        "{}",
        rejected.stderr
    );
}

#[test]
fn remote_instance_with_local_address_is_not_imported() {
    let (east, west) = (start_registry(), start_registry());
    let _local = east.register("cart", "v1", "a", "127.0.0.1:9");
    let _remote = [
        ("a", "127.0.0.1:9"),
        ("b", "127.0.0.2:9"),
        ("c", "127.0.0.3:9"),
    ]
    .map(|(id, address)| west.register("cart", "v1", id, address));
    let _link = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.b", "link.west.c"]);

    let _later = east.register("pay", "v1", "c", "127.0.0.3:9");
    wait_until_imported(&east, &["link.west.b"]);
}

#[test]
fn failover_delays_rollout_allows_rollback_and_blocks_link_removal() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = server(&west, "v1");
    let [old, _bad, _fix] = ["v7", "v8", "v9"].map(|group| server(&east, group));
    east.json(&["policy", "cart", "--fallback", "standby"]);
    east.json(&["canary", "cart", "v8", "--share", "1%"]);
    let _link = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.v1-0"]);
    assert_eq!(old.terminate(), Some(0));

    let rolled_back = east.json(&["rollback", "cart", "v8"]).to_string();
    let warning = "traffic will fail over to another region until v7 has a ready instance";
    assert!(rolled_back.contains(warning), "{rolled_back}");
    assert!(has_alarm(&east.json(&["status", "cart"]), "failed_over"));
    let rejected = east.run(&["source", "deny", "cart", "link.west", "--output=json"]);
    rejected.assert_error(1, "rejected");

    east.json(&["rollout", "start", "cart", "v9", "--no-wait"]);
    let status = east.json(&["status", "cart"]);
    assert_eq!(status["rollout"]["state"], "starting", "{status:#}");
    assert!(
        status
            .to_string()
            .contains("trimtab rollout promote cart v9 --all"),
        "{status:#}"
    );

    east.json(&["rollout", "promote", "cart", "v9", "--all"]);
    assert_eq!(
        east.json(&["status", "cart"])["route"]["weights"]["v9"],
        10_000
    );
}

#[cfg(feature = "full")]
#[test]
fn partitioned_link_does_not_block_teardown() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = ["v1", "v2"].map(|group| server(&west, group));
    let _local = server(&east, "v7");
    let frozen = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.v1-0"]);
    frozen.signal(Signal::STOP);

    west.json(&["switch", "cart", "v2", "--no-wait"]);
    let done = west.run(&["teardown", "cart", "v1", "--wait", "--timeout=50s"]);
    frozen.signal(Signal::CONT);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert!(done.stderr.contains("link.west"), "{}", done.stderr);
}

#[test]
fn standby_link_does_not_ack_before_importing() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = ["v1", "v2"].map(|group| server(&west, group));
    let here = server(&east, "v7");
    let active = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.v1-0"]);
    let _standby = link(&east, "west", &west);
    west.until(&["status", "cart"], |status| {
        status["callers_confirmed"] == 2
    });
    assert_eq!(here.terminate(), Some(0));

    active.signal(Signal::STOP);
    west.json(&["switch", "cart", "v2"]);
    // Only the standby link can ack now, and it must take over before it does.
    west.until(&["status", "cart"], |status| {
        status["callers_confirmed"].as_u64() >= Some(1)
    });
    let view = east.json(&["resolve", "cart"]).to_string();
    assert!(!view.contains("link.west.v1-0"), "{view}");
}

#[test]
fn hung_caller_delays_link_acks_but_not_imports() {
    let (east, west) = (start_registry(), start_registry());
    let _remote = ["v1", "v2", "v3"].map(|group| server(&west, group));
    // The dark group is ready, but this policy makes traffic fail over to the other region instead.
    let [live, _dark] = ["v7", "v8"].map(|group| server(&east, group));
    east.json(&["policy", "cart", "--fallback", "standby"]);
    let _link = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.v1-0"]);
    assert_eq!(live.terminate(), Some(0));
    let runtime = Runtime::new().unwrap();
    let _without_acks = runtime.block_on(async {
        let client = DiscoveryClient::connect(format!("http://{}", east.endpoints()));
        let (mut watch, _) = Watch::open_with(client.await.unwrap(), "hangs").await;
        watch.follow("cart", 2).await;
        watch
    });

    let first = west.json(&["switch", "cart", "v2"])["revision"]
        .as_u64()
        .unwrap();
    wait_until_imported(&east, &["link.west.v2-0"]);
    let mut second = west.start_command(&["switch", "cart", "v3", "--wait", "--timeout=1m"]);
    wait_until_imported(&east, &["link.west.v3-0"]);
    let status = west.json(&["status", "cart"]);
    let confirmed = status["third_party_callers"][0]["revision"]
        .as_u64()
        .unwrap();
    assert!(confirmed < first, "{status}");
    assert!(second.wait().success());
}

#[test]
fn link_certificate_can_import_but_cannot_change_routes() {
    const ROLE: &str = "source/link.west";
    let mut east = Harness::replicas(1).tls().spawn(TRIMTAB);
    let certificates = east.certificates().with_same_ca();
    let west = Harness::replicas(1)
        .certificates(certificates)
        .spawn(TRIMTAB);
    let _instances = [(&east, "127.0.0.1:9"), (&west, "127.0.0.2:9")]
        .map(|(registry, address)| registry.register("cart", "v1", "v1-0", address));
    east.json(&["source", "allow", "cart", "link.west"]);
    east.tls = Some(east.certificates().dir_for(ROLE));
    let from = west.endpoints();
    let _link = east.start_command(&["link", "west", "--from", &from]);
    wait_until_imported(&east, &["link.west.v1-0"]);
    for (registry, line) in [
        (&east, format!("link north --from {from}")),
        (&east, "policy cart --fallback none".to_owned()),
        (&west, "policy cart --fallback none".to_owned()),
    ] {
        let line = format!("{line} --output=json");
        let rejected = registry.run_as(ROLE, &Vec::from_iter(line.split(' ')));
        rejected.assert_error(1, "permission_denied");
    }
}

#[test]
fn restarted_link_keeps_its_imports_while_the_remote_registry_refills() {
    let (east, mut west) = (start_registry(), start_registry());
    let _local = server(&east, "v7");
    let remote = west.register("cart", "v1", "a", "127.0.0.2:9");
    let first = link(&east, "west", &west);
    wait_until_imported(&east, &["link.west.a"]);

    // The instance is still running, but is slow to register again.
    remote.signal(Signal::STOP);
    west.kill(1);
    drop(first);
    let _second = link(&east, "west", &west);
    let status = east.until(&["status", "cart"], |status| {
        status["alarms"]
            .to_string()
            .contains("is running, and reports")
    });
    assert!(
        !status["alarms"].to_string().contains("source deny"),
        "{status}"
    );

    west.lose_data(1);
    west.start(&[1]);
    west.until(&["auth", "clients"], |clients| {
        clients.to_string().contains("link.west")
    });
    remote.signal(Signal::CONT);
    east.until(&["status", "cart"], |status| {
        assert!(
            status["instances"].to_string().contains("link.west.a"),
            "{status}"
        );
        !has_alarm(status, "failover_unavailable")
    });
}
