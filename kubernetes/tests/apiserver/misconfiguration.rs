//! Tests that common configuration mistakes are either harmless to traffic or reported.

use serde_json::json;
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::RolloutKey;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::service_shift::Target;
use trimtab_proto::v1::{
    self, GroupRef, HistoryRequest, ServiceShift, ShiftRequest, StartRolloutRequest,
    TeardownRequest,
};

use crate::control_plane::ControlPlane;
use crate::fixture::{Fixture, SOURCE, wait_for};

pub(crate) async fn unwatched_namespace_keeps_its_instances(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "shorter", 1).await;
    let mut sync = fixture.start_sync("both");
    fixture.other_pods.run("a", "cart", "v1").await;
    fixture.pods.run("b", "catalog", "v1").await;
    fixture.pods.run("c", "search", "v1").await;
    fixture.other_pods.wait_for_gate("a").await;
    fixture.pods.wait_for_gate("c").await;
    sync.kill();
    fixture.pods.delete("c", 0).await;

    let _sync = fixture.start_sync_for_namespaces("one", "shorter");
    // Once `search` is empty, the new controller's service list has been applied.
    fixture.wait_for_instances("search", &[]).await;
    fixture
        .wait_for_alarm("cart", "trimtab source remove east/shorter-other")
        .await;
    let mut forced = ChangeOptions::default();
    forced.force = true;
    let removal = fixture
        .registry
        .operator()
        .remove_source(SOURCE, Some("shorter-other"), &forced)
        .await;
    assert_eq!(removal.expect("removed").removed, 1);
    fixture.wait_for_instances("cart", &[]).await;
}

pub(crate) async fn invalid_annotation_keeps_previous_settings(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "wrong", 1).await;
    let mut sync = fixture.start_sync("first");
    fixture.pods.run("a", "catalog", "v1").await;
    let before = fixture.wait_for_instances("catalog", &["a Ready"]).await;
    plane.kubectl("annotate pod a -n wrong trimtab/port=grpc");
    fixture
        .pods
        .wait_for_event("a Warning InvalidAnnotation")
        .await;

    sync.kill();
    let _sync = fixture.start_sync("second");
    let mut new = fixture.pods.manifest("b", "catalog", "v1");
    new["metadata"]["annotations"] = json!({ "trimtab/port": "grpc" });
    fixture.pods.create(new, true).await;
    fixture.pods.delete("a", 30).await;
    let after = fixture.wait_for_instances("catalog", &["a Draining"]).await;
    assert_eq!(
        after.instances[0].instance().address,
        before.instances[0].instance().address
    );
    assert!(!fixture.pods.is_gate_open("b").await);
}

pub(crate) async fn weight_bypass_and_rolling_update_are_reported(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "named", 1).await;
    let pods = &fixture.pods;
    pods.run("a", "catalog", "v1").await;
    for (name, port) in [("catalog", 1), ("metrics", 2)] {
        plane.kubectl(&format!(
            "expose pod a -n named --name={name} --port={port} --selector=trimtab/service=catalog"
        ));
    }
    let _sync = fixture.start_sync("sync");
    assert_eq!(
        fixture
            .wait_for_instances("catalog", &["a Ready"])
            .await
            .alarms,
        []
    );
    pods.run("dark", "catalog", "v2").await;
    fixture
        .wait_for_alarm("catalog", "Service \"catalog\" in east/named")
        .await;
    pods.wait_for_event("dark Warning WeightsBypassed: Service catalog")
        .await;
    pods.wait_for_event("dark Warning PortNotRouted: Service metrics")
        .await;

    let updated = pods
        .manifest("b", "catalog", "v1")
        .to_string()
        .replace("7d9f", "8e0a");
    pods.create(updated.parse().expect("JSON"), true).await;
    fixture
        .wait_for_instances("catalog", &["a Ready", "b Ready", "dark Ready"])
        .await;
    pods.wait_for_event("b Warning NotAnalyzed").await;
    let request = HistoryRequest {
        service: "catalog".to_owned(),
        ..HistoryRequest::default()
    };
    let history = RoutingClient::new(fixture.registry.channel_as(1, "reader/ann"))
        .history(request)
        .await;
    assert!(
        history.expect("a history").get_ref().changes[0]
            .reason
            .starts_with("Kubernetes is replacing this group's Pods")
    );
}

pub(crate) async fn teardown_can_be_undone_and_crash_loop_is_reported(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "returns", 1).await;
    let (pods, _sync) = (&fixture.pods, fixture.start_sync("sync"));
    pods.run("a", "catalog", "v1").await;
    pods.run("b", "catalog", "v2").await;
    fixture
        .wait_for_instances("catalog", &["a Ready", "b Ready"])
        .await;
    let routing = RoutingClient::new(fixture.registry.channel_as(1, "operator/ann"));
    let switch = async |group: &str, redeploy| {
        let shift = ServiceShift {
            service: "catalog".to_owned(),
            target: Some(Target::SwitchTo(group.to_owned())),
            ..ServiceShift::default()
        };
        let options = Some(v1::ChangeOptions {
            redeploy,
            ..v1::ChangeOptions::default()
        });
        routing
            .clone()
            .shift(ShiftRequest {
                shifts: vec![shift],
                options,
            })
            .await
    };
    switch("v2", false).await.expect("switched");
    let teardown = TeardownRequest {
        service: "catalog".to_owned(),
        group: "v1".to_owned(),
        ..TeardownRequest::default()
    };
    routing.clone().teardown(teardown).await.expect("torn down");
    pods.delete("b", 0).await;
    fixture.wait_for_instances("catalog", &["a Draining"]).await;
    assert!(
        switch("v1", false)
            .await
            .expect_err("refused")
            .message()
            .contains("--redeploy")
    );
    switch("v1", true).await.expect("switched");
    fixture.wait_for_instances("catalog", &["a Ready"]).await;

    pods.create(pods.manifest("c", "catalog", "v3"), false)
        .await;
    let container = json!({
        "name": "app", "state": { "waiting": { "reason": "CrashLoopBackOff" } },
        "lastState": { "terminated": { "reason": "OOMKilled", "exitCode": 137 } },
    });
    pods.set_status("c", json!({ "containerStatuses": [container] }))
        .await;
    fixture
        .wait_for_instances("catalog", &["a Ready", "c Starting"])
        .await;
    let canaries = vec![GroupRef {
        service: "catalog".to_owned(),
        group: "v3".to_owned(),
    }];
    let operator = fixture.registry.operator();
    let started = operator
        .start_rollout(
            &StartRolloutRequest {
                canaries,
                ..StartRolloutRequest::default()
            },
            &ChangeOptions::default(),
        )
        .await;
    let key = RolloutKey::Id(started.expect("started").rollout().id);
    let message = async || {
        operator
            .rollout(&key)
            .await
            .expect("found")
            .rollout()
            .message
            .clone()
    };
    wait_for("the reason", message, |message| {
        message.contains("CrashLoopBackOff after OOMKilled")
    })
    .await;
}
