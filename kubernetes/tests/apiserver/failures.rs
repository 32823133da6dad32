//! Scenarios in which the sync, the apiserver or the registry fails.

use trimtab_proto::v1::{DescribeResponse, GroupState, SourceStatus};
use trimtab_tests::process::Signal;

use crate::control_plane::ControlPlane;
use crate::link::State;
use crate::registration::create_node;
use crate::stage::Stage;

/// Runs the Pod `a` of `catalog`. Returns the revision of the service, once the gate is open.
async fn register_catalog(stage: &Stage<'_>) -> u64 {
    stage.pods.run("a", "catalog", "v1").await;
    stage.pods.wait_for_gate("a").await;
    revision_of_catalog(stage).await
}

async fn revision_of_catalog(stage: &Stage<'_>) -> u64 {
    let catalog = stage.wait_for_instances("catalog", &["a Ready"]).await;
    catalog.revision
}

pub(crate) async fn restart_makes_no_revision_and_removes_pods_deleted_meanwhile(
    plane: &ControlPlane,
) {
    let stage = Stage::new(plane, "restart", 1).await;
    create_node(plane, "restart").await;
    let mut sync = stage.start_sync("killed");
    let revision = register_catalog(&stage).await;
    stage.other_pods.run("last", "cart", "v1").await;
    stage.pods.run("db-0", "db", "v1").await;
    stage.wait_for_instances("cart", &["last Ready"]).await;
    let old = stage.wait_for_instances("db", &["db-0 Ready"]).await;

    sync.kill();
    stage.other_pods.delete("last", 0).await;
    stage.pods.delete("db-0", 0).await;
    stage.pods.run("db-0", "db", "v1").await;
    let sync = stage.start_sync("terminated");
    // The list of services removes it, and follows all sets.
    stage.wait_for_instances("cart", &[]).await;
    let new = stage.wait_for_instances("db", &["db-0 Ready"]).await;
    let id = |db: DescribeResponse| db.instances[0].instance.clone().map(|one| one.id);
    assert_ne!(id(old), id(new));

    assert_eq!(sync.terminate(), Some(0));
    let has_none = |source: &SourceStatus| source.active.is_empty();
    stage.wait_for_source("no process", has_none).await;
    assert_eq!(revision_of_catalog(&stage).await, revision);
}

pub(crate) async fn standby_replaces_a_killed_and_a_frozen_sync(plane: &ControlPlane) {
    let stage = Stage::new(plane, "standby", 1).await;
    let mut first = stage.start_sync("first");
    let revision = register_catalog(&stage).await;
    let second = stage.start_sync("second");
    stage.wait_for_stream("second").await;
    first.kill();
    stage.pods.run("b", "cart", "v1").await;
    stage.pods.wait_for_gate("b").await;

    let mut third = stage.start_sync("third");
    stage.wait_for_stream("third").await;
    second.signal(Signal::STOP);
    stage.pods.run("c", "cart", "v1").await;
    stage.pods.wait_for_gate("c").await;
    let both = ["b Ready", "c Ready"];
    let cart = stage.wait_for_instances("cart", &both).await;

    second.signal(Signal::CONT);
    stage
        .wait_for_log("second", "the stream to the registry ended")
        .await;
    third.kill();
    stage.pods.run("d", "search", "v1").await;
    stage.pods.wait_for_gate("d").await;
    let later = stage.wait_for_instances("cart", &both).await;
    assert_eq!(later.revision, cart.revision);
    assert_eq!(revision_of_catalog(&stage).await, revision);
}

pub(crate) async fn gate_waits_for_a_quorum_of_the_registry(plane: &ControlPlane) {
    let mut stage = Stage::new(plane, "quorum", 3).await;
    let _sync = stage.start_sync("sync");
    register_catalog(&stage).await;
    let first = stage.registry.leader().await;
    stage.registry.stop(first).await;
    stage.pods.run("b", "catalog", "v1").await;
    stage.pods.wait_for_gate("b").await;

    let second = stage.registry.running()[0];
    stage.registry.stop(second).await;
    stage.pods.run("c", "catalog", "v1").await;
    // Its Event shows that the sync has seen `c`.
    stage.pods.run("later", "Invalid", "v1").await;
    stage.wait_for_log("sync", "pod=quorum/later").await;
    assert!(!stage.pods.is_gate_open("c").await);

    stage.registry.start_again(first).await;
    stage.pods.wait_for_gate("c").await;
    let all = ["a Ready", "b Ready", "c Ready"];
    stage.wait_for_instances("catalog", &all).await;
}

pub(crate) async fn apiserver_that_is_away_or_hangs_removes_nothing(plane: &ControlPlane) {
    let stage = Stage::new(plane, "away", 1).await;
    let has_problem = |source: &SourceStatus| source.problem.contains("cannot watch the Pods");
    let mut sync = stage.start_sync("first");
    let revision = register_catalog(&stage).await;

    stage.link.set(State::Cut);
    stage.wait_for_source("a problem", has_problem).await;
    sync.kill();
    let _sync = stage.start_sync("second");
    stage.wait_for_stream("second").await;
    stage.wait_for_log("second", "cannot watch the Pods").await;
    stage.link.set(State::Open);
    stage.pods.run("b", "cart", "v1").await;
    stage.wait_for_instances("cart", &["b Ready"]).await;

    stage.link.set(State::Hanging);
    stage.wait_for_source("a problem", has_problem).await;
    stage.pods.delete("b", 0).await;
    stage.link.set(State::Open);
    stage.wait_for_instances("cart", &[]).await;
    assert_eq!(revision_of_catalog(&stage).await, revision);
}

pub(crate) async fn revoked_rights_stop_only_their_namespace(plane: &ControlPlane) {
    let stage = Stage::new(plane, "revoked", 1).await;
    let _sync = stage.start_sync("sync");
    let revision = register_catalog(&stage).await;
    stage.other_pods.run("old", "cart", "v1").await;

    plane.kubectl("delete rolebindings --all -n revoked");
    let is_forbidden = |source: &SourceStatus| {
        source
            .stale_namespaces
            .iter()
            .any(|one| one.name == "revoked" && one.problem.contains("forbidden"))
    };
    stage.wait_for_source("a problem", is_forbidden).await;
    stage.other_pods.run("new", "cart", "v1").await;
    stage.other_pods.wait_for_gate("new").await;
    stage.other_pods.delete("old", 0).await;
    stage.wait_for_instances("cart", &["new Ready"]).await;
    stage
        .wait_for_alarm("catalog", "cannot read namespace revoked")
        .await;
    assert_eq!(
        stage
            .wait_for_instances("cart", &["new Ready"])
            .await
            .alarms,
        []
    );
    assert_eq!(revision_of_catalog(&stage).await, revision);

    stage.pods.delete("a", 0).await;
    plane.grant_rights("revoked");
    stage.wait_for_instances("catalog", &[]).await;
}

pub(crate) async fn dark_group_stays_dark_in_an_empty_registry(plane: &ControlPlane) {
    let mut stage = Stage::new(plane, "empty", 1).await;
    let mut first = stage.start_sync("first");
    register_catalog(&stage).await;
    // The dark group gets the oldest Pod, so a guess would be wrong.
    stage.pods.run("dark", "catalog", "v2").await;
    stage.pods.run("live", "catalog", "v1").await;
    stage.pods.delete("a", 0).await;
    let both = ["dark Ready", "live Ready"];
    stage.wait_for_instances("catalog", &both).await;
    // This process learns the route as a standby.
    let _second = stage.start_sync("second");
    stage.wait_for_stream("second").await;

    stage.registry.stop(1).await;
    first.kill();
    stage.registry.destroy(1);
    stage.registry.start_again(1).await;
    let catalog = stage.wait_for_instances("catalog", &both).await;
    let groups = Vec::from_iter(catalog.groups.iter().map(|one| (&*one.name, one.state())));
    assert_eq!(
        groups,
        [("v1", GroupState::Active), ("v2", GroupState::Dark)]
    );
}
