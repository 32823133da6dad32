//! Tests Argo Rollouts support. The test stands in for Argo's controller by writing the Rollout's
//! status.

use serde_json::{Value, json};
use trimtab_admin::change::{ChangeOptions, RollbackTarget, Undo};
use trimtab_admin::rollout::RolloutUpdate;
use trimtab_proto::v1::RolloutAction;
use trimtab_tests::eventually::wait_until;

use crate::control_plane::ControlPlane;
use crate::fixture::{Fixture, wait_for};
use crate::pods::Pods;

const PLAN: &str = "--steps 50% --step-time 1s --bake 1s --if-no-data continue --teardown-after 1s";

pub(crate) async fn each_argo_pause_starts_one_rollout(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "argo", 1).await;
    let mut sync = fixture.start_sync_for_argo("without-crd");
    for name in ["old-1", "old-2", "new-1", "new-2"] {
        run(&fixture.pods, name).await;
        fixture.pods.wait_for_gate(name).await;
    }
    fixture
        .wait_for_log("without-crd", "failed to watch Argo Rollouts")
        .await;
    install_crd(plane);
    let wait_for_status = async |description: &str, predicate: fn(&Value) -> bool| {
        let read = async || {
            serde_json::from_str(
                &plane.kubectl("get rollout catalog -n argo -o jsonpath={.status}"),
            )
            .expect("JSON")
        };
        wait_for(description, read, predicate).await;
    };

    // A Rollout in another namespace can't control the service, even with matching hashes.
    run(&fixture.other_pods, "new-1").await;
    annotate(plane, "argo-other", PLAN);
    pause(plane, "argo-other", ["new", "new"], 0);
    fixture
        .other_pods
        .wait_for_event("has instances in deploying/argo")
        .await;

    annotate(plane, "argo", "--check reboot");
    pause(plane, "argo", ["old", "new"], 1);
    fixture.pods.wait_for_event("InvalidPlan").await;
    annotate(plane, "argo", "--steps 10%");
    fixture.pods.wait_for_event("new has 10% of traffic").await;
    sync.kill();
    let (operator, options) = (fixture.registry.operator(), ChangeOptions::default());
    let update = async |action| {
        operator
            .update_rollout(&RolloutUpdate::new("catalog", action), &options)
            .await
    };
    update(RolloutAction::Abort).await.expect("aborted");
    let _sync = fixture.start_sync_for_argo("second");
    wait_for_status("the abort", |status| status["abort"] == true).await;
    fixture
        .pods
        .wait_for_event("Warning RolledBack: new rolled back")
        .await;

    // Retry the release, and scale both groups down partway through.
    annotate(plane, "argo", &format!("{PLAN} --pause-at 50%"));
    pause(plane, "argo", ["old", "new"], 2);
    fixture
        .pods
        .wait_for_event("trimtab rollout resume catalog new")
        .await;
    for name in ["old-2", "new-2"] {
        fixture.pods.delete(name, 0).await;
    }
    fixture
        .wait_for_instances("catalog", &["new-1 Ready", "old-1 Ready"])
        .await;
    update(RolloutAction::Resume).await.expect("resumed");
    wait_for_status("the resume", |status| status["pauseConditions"].is_null()).await;
    fixture
        .wait_for_instances("catalog", &["new-1 Ready", "old-1 Draining"])
        .await;

    // Revert while the torn-down group's Pods are still running. It skips `--pause-at`.
    pause(plane, "argo", ["new", "old"], 3);
    fixture.pods.wait_for_event("old is a revert").await;
    assert_eq!(
        operator
            .list_rollouts(None)
            .await
            .expect("listed")
            .rollouts
            .len(),
        3
    );

    // Let the revert ship and replace the Pods. Then go back again, as `promote --full` does.
    wait_for_status("the resume", |status| status["pauseConditions"].is_null()).await;
    make_stable(plane, "old");
    fixture.pods.delete("new-1", 0).await;
    fixture
        .wait_for_instances("catalog", &["old-1 Ready"])
        .await;
    run(&fixture.pods, "new-3").await;
    fixture.pods.wait_for_gate("new-3").await;
    make_stable(plane, "new");
    fixture
        .pods
        .wait_for_event("new now receives 100% of traffic because it is Argo's stable release")
        .await;

    // Argo is about to delete the other release's Pods, so a rollback can't return to them.
    fixture
        .wait_for_instances("catalog", &["new-3 Ready", "old-1 Draining"])
        .await;
    let rollback = RollbackTarget::new("catalog", Undo::LastGroup);
    let error = operator
        .rollback(&[rollback], &options)
        .await
        .expect_err("should be rejected");
    assert!(
        error.to_string().contains("revert to the last good"),
        "{error}"
    );
}

/// Creates a ready Pod owned by the Rollout. `name` has the form `HASH-NUMBER`.
async fn run(pods: &Pods, name: &str) {
    let (hash, _) = name.split_once('-').expect("a hash");
    let mut pod = pods.manifest(name, "catalog", hash);
    pod["metadata"]["labels"] =
        json!({ "trimtab/service": "catalog", "rollouts-pod-template-hash": hash });
    pod["metadata"]["ownerReferences"][0]["name"] = json!(format!("catalog-{hash}"));
    pods.create(pod, true).await;
}

/// Installs a schemaless Rollout CRD. The acceptance suite covers Argo's real one.
fn install_crd(plane: &ControlPlane) {
    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": "rollouts.argoproj.io" },
        "spec": {
            "group": "argoproj.io", "scope": "Namespaced",
            "names": { "kind": "Rollout", "plural": "rollouts" },
            "versions": [{
                "name": "v1alpha1", "served": true, "storage": true,
                "subresources": { "status": {} }, "schema": { "openAPIV3Schema": schema },
            }],
        },
    });
    plane.apply(&crd.to_string());
    wait_until("the CRD", || {
        plane
            .kubectl("api-resources -o name")
            .contains("rollouts")
            .then_some(())
    });
}

fn annotate(plane: &ControlPlane, namespace: &str, plan: &str) {
    let annotations = json!({ "trimtab/rollout": plan });
    let rollout = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Rollout", "spec": { "replicas": 2 },
        "metadata": { "name": "catalog", "namespace": namespace, "annotations": annotations },
    });
    plane.apply(&rollout.to_string());
}

fn pause(plane: &ControlPlane, namespace: &str, [stable, new]: [&str; 2], second: u8) {
    let time = format!("2026-01-01T00:00:{second:02}Z");
    let patch = json!({ "status": {
        "stableRS": stable, "currentPodHash": new, "abort": false,
        "pauseConditions": [{ "reason": "CanaryPauseStep", "startTime": time }],
    } });
    plane.kubectl(&format!(
        "patch rollout catalog -n {namespace} --subresource status --type merge -p {patch}"
    ));
}

fn make_stable(plane: &ControlPlane, hash: &str) {
    let patch = json!({ "status": { "stableRS": hash, "currentPodHash": hash } });
    plane.kubectl(&format!(
        "patch rollout catalog -n argo --subresource status --type merge -p {patch}"
    ));
}
