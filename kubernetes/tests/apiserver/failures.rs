//! Tests sync controller, API server and registry failures.

use trimtab_proto::v1::{DescribeResponse, GroupState, SourceStatus};
use trimtab_tests::process::Signal;

use crate::control_plane::ControlPlane;
use crate::fixture::Fixture;
use crate::link::State;
use crate::registration::create_node;

/// Creates Pod `a` for `catalog`, waits for its readiness gate and returns the service's revision.
async fn register_catalog(fixture: &Fixture<'_>) -> u64 {
    fixture.pods.run("a", "catalog", "v1").await;
    fixture.pods.wait_for_gate("a").await;
    catalog_revision(fixture).await
}

async fn catalog_revision(fixture: &Fixture<'_>) -> u64 {
    let catalog = fixture.wait_for_instances("catalog", &["a Ready"]).await;
    catalog.revision
}

pub(crate) async fn restart_applies_only_missed_changes(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "restart", 1).await;
    create_node(plane, "restart").await;
    let mut sync = fixture.start_sync("killed");
    let revision = register_catalog(&fixture).await;
    fixture.other_pods.run("last", "cart", "v1").await;
    fixture.pods.run("db-0", "db", "v1").await;
    fixture.wait_for_instances("cart", &["last Ready"]).await;
    let old = fixture.wait_for_instances("db", &["db-0 Ready"]).await;

    sync.kill();
    fixture.other_pods.delete("last", 0).await;
    fixture.pods.delete("db-0", 0).await;
    fixture.pods.run("db-0", "db", "v1").await;
    let sync = fixture.start_sync("terminated");
    // The controller sends its service list last, and that's what removes `cart`. Once `cart` is
    // empty, the initial sync is complete.
    fixture.wait_for_instances("cart", &[]).await;
    let new = fixture.wait_for_instances("db", &["db-0 Ready"]).await;
    let id = |db: DescribeResponse| db.instances[0].instance.clone().map(|one| one.id);
    assert_ne!(id(old), id(new));

    assert_eq!(sync.terminate(), Some(0));
    let has_none = |source: &SourceStatus| source.active.is_empty();
    fixture.wait_for_source("no process", has_none).await;
    assert_eq!(catalog_revision(&fixture).await, revision);
}

pub(crate) async fn standby_replaces_killed_or_frozen_controller(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "standby", 1).await;
    let mut first = fixture.start_sync("first");
    let revision = register_catalog(&fixture).await;
    let second = fixture.start_sync("second");
    fixture.wait_for_stream("second").await;
    first.kill();
    fixture.pods.run("b", "cart", "v1").await;
    fixture.pods.wait_for_gate("b").await;

    let mut third = fixture.start_sync("third");
    fixture.wait_for_stream("third").await;
    second.signal(Signal::STOP);
    fixture.pods.run("c", "cart", "v1").await;
    fixture.pods.wait_for_gate("c").await;
    let both = ["b Ready", "c Ready"];
    let cart = fixture.wait_for_instances("cart", &both).await;

    second.signal(Signal::CONT);
    fixture
        .wait_for_log("second", "disconnected from the registry")
        .await;
    third.kill();
    fixture.pods.run("d", "search", "v1").await;
    fixture.pods.wait_for_gate("d").await;
    let later = fixture.wait_for_instances("cart", &both).await;
    assert_eq!(later.revision, cart.revision);
    assert_eq!(catalog_revision(&fixture).await, revision);
}

pub(crate) async fn readiness_gate_waits_for_quorum(plane: &ControlPlane) {
    let mut fixture = Fixture::new(plane, "quorum", 3).await;
    let _sync = fixture.start_sync("sync");
    register_catalog(&fixture).await;
    let first = fixture.registry.leader().await;
    fixture.registry.stop(first).await;
    fixture.pods.run("b", "catalog", "v1").await;
    fixture.pods.wait_for_gate("b").await;

    let second = fixture.registry.running()[0];
    fixture.registry.stop(second).await;
    fixture.pods.run("c", "catalog", "v1").await;
    // Pods are processed in order, so a warning about this one proves the controller has seen `c`.
    fixture.pods.run("later", "Invalid", "v1").await;
    fixture.wait_for_log("sync", "pod=quorum/later").await;
    assert!(!fixture.pods.is_gate_open("c").await);

    fixture.registry.restart(first).await;
    fixture.pods.wait_for_gate("c").await;
    let all = ["a Ready", "b Ready", "c Ready"];
    fixture.wait_for_instances("catalog", &all).await;
}

pub(crate) async fn instances_survive_apiserver_outage(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "away", 1).await;
    let has_problem = |source: &SourceStatus| source.problem.contains("failed to watch Pods");
    let mut sync = fixture.start_sync("first");
    let revision = register_catalog(&fixture).await;

    fixture.link.set(State::Partitioned);
    fixture.wait_for_source("a problem", has_problem).await;
    sync.kill();
    let _sync = fixture.start_sync("second");
    fixture.wait_for_stream("second").await;
    fixture.wait_for_log("second", "failed to watch Pods").await;
    fixture.link.set(State::Open);
    fixture.pods.run("b", "cart", "v1").await;
    fixture.wait_for_instances("cart", &["b Ready"]).await;

    fixture.link.set(State::Hanging);
    fixture.wait_for_source("a problem", has_problem).await;
    fixture.pods.delete("b", 0).await;
    fixture.link.set(State::Open);
    fixture.wait_for_instances("cart", &[]).await;
    assert_eq!(catalog_revision(&fixture).await, revision);
}

pub(crate) async fn revoked_permissions_affect_only_their_namespace(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "revoked", 1).await;
    let _sync = fixture.start_sync("sync");
    let revision = register_catalog(&fixture).await;
    fixture.other_pods.run("old", "cart", "v1").await;

    plane.kubectl("delete rolebindings --all -n revoked");
    let is_forbidden = |source: &SourceStatus| {
        source
            .stale_namespaces
            .iter()
            .any(|one| one.name == "revoked" && one.problem.contains("forbidden"))
    };
    fixture.wait_for_source("a problem", is_forbidden).await;
    fixture.other_pods.run("new", "cart", "v1").await;
    fixture.other_pods.wait_for_gate("new").await;
    fixture.other_pods.delete("old", 0).await;
    fixture.wait_for_instances("cart", &["new Ready"]).await;
    fixture
        .wait_for_alarm("catalog", "cannot read namespace revoked")
        .await;
    assert_eq!(
        fixture
            .wait_for_instances("cart", &["new Ready"])
            .await
            .alarms,
        []
    );
    assert_eq!(catalog_revision(&fixture).await, revision);

    fixture.pods.delete("a", 0).await;
    plane.grant_permissions("revoked");
    fixture.wait_for_instances("catalog", &[]).await;
}

pub(crate) async fn dark_group_stays_dark_in_an_empty_registry(plane: &ControlPlane) {
    let mut fixture = Fixture::new(plane, "empty", 1).await;
    let mut first = fixture.start_sync("first");
    register_catalog(&fixture).await;
    // Give the dark group the oldest Pod, so that guessing the route would pick the wrong group.
    fixture.pods.run("dark", "catalog", "v2").await;
    fixture.pods.run("live", "catalog", "v1").await;
    fixture.pods.delete("a", 0).await;
    let both = ["dark Ready", "live Ready"];
    fixture.wait_for_instances("catalog", &both).await;
    // The second controller learns the route while on standby.
    let _second = fixture.start_sync("second");
    fixture.wait_for_stream("second").await;

    fixture.registry.stop(1).await;
    first.kill();
    fixture.registry.destroy(1);
    fixture.registry.restart(1).await;
    let catalog = fixture.wait_for_instances("catalog", &both).await;
    let groups = Vec::from_iter(catalog.groups.iter().map(|one| (&*one.name, one.state())));
    assert_eq!(
        groups,
        [("v1", GroupState::Active), ("v2", GroupState::Dark)]
    );
}
