//! Tests Pod registration and the Events emitted when it fails.

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::PostParams;
use serde_json::{Value, json};
use trimtab_proto::v1::{AllowSourceRequest, ChangeOptions, InstanceOrigin};

use crate::control_plane::ControlPlane;
use crate::fixture::{Fixture, SOURCE, wait_for};

/// Creates a Node in the zone `west`.
pub(crate) async fn create_node(plane: &ControlPlane, name: &str) {
    let labels = json!({ "topology.kubernetes.io/zone": "west" });
    let node = json!({ "metadata": { "name": name, "labels": labels } });
    let node: Node = serde_json::from_value(node).expect("a Node");
    let nodes = Api::<Node>::all(plane.client().await);
    let created = nodes.create(&PostParams::default(), &node).await;
    created.expect("created");
}

pub(crate) async fn instance_tracks_pod_lifecycle(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "life", 1).await;
    let pods = &fixture.pods;
    create_node(plane, "life").await;
    let sync = fixture.start_sync("sync");
    let expect = async |instances: &[&str]| fixture.wait_for_instances("catalog", instances).await;

    pods.create(pods.manifest("a", "catalog", "v1"), false)
        .await;
    pods.run("b", "catalog", "v1").await;
    let detail = expect(&["a Starting", "b Ready"]).await.instances.remove(0);
    let instance = detail.instance.expect("an instance");
    assert_eq!((&*instance.group, &*instance.zone), ("v1", "west"));
    let origin = InstanceOrigin {
        source: SOURCE.to_owned(),
        namespace: "life".to_owned(),
        workload: "deployment/catalog-v1".to_owned(),
    };
    assert_eq!(detail.origin, Some(origin));
    pods.wait_for_gate("b").await;
    assert!(!pods.is_gate_open("a").await);

    pods.set_containers_ready("a").await;
    pods.wait_for_gate("a").await;
    // Changes are processed in order. Once `b` is gone, the controller has also seen `a` with an
    // open gate but `Ready` still false, which must not make it suspect.
    pods.delete("b", 0).await;
    expect(&["a Ready"]).await;

    pods.set_ready("a", false).await;
    expect(&["a Suspect"]).await;
    pods.set_ready("a", true).await;
    expect(&["a Ready"]).await;
    pods.delete("a", 30).await;
    expect(&["a Draining"]).await;
    pods.delete("a", 0).await;
    expect(&[]).await;

    assert_eq!(pods.events().await, [""; 0]);
    assert_eq!(sync.terminate(), Some(0));
}

pub(crate) async fn rejected_pods_get_one_event_and_do_not_block_others(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "events", 1).await;
    let (pods, others) = (&fixture.pods, &fixture.other_pods);
    let _syncs = ["first", "second"].map(|host| fixture.start_sync(host));
    pods.run("invalid", "Catalog", "v1").await;
    let mut bare = pods.manifest("bare", "catalog", "v1");
    bare["spec"]["readinessGates"] = Value::Null;
    bare["spec"]["containers"][0]["lifecycle"] = Value::Null;
    pods.create(bare, true).await;
    fixture.wait_for_instances("catalog", &["bare Ready"]).await;

    others.run("thief", "catalog", "v1").await;
    let rejections = wait_for(
        "an Event",
        async || others.events().await,
        |e| !e.is_empty(),
    )
    .await;
    assert!(rejections[0].starts_with("thief Warning RegistrationRejected: Not registered: "));
    assert!(
        rejections[0].contains("trimtab source allow"),
        "{rejections:?}"
    );
    pods.run("good", "catalog", "v1").await;
    pods.wait_for_gate("good").await;
    let mut instances = vec!["bare Ready", "good Ready"];
    fixture.wait_for_instances("catalog", &instances).await;
    assert!(!others.is_gate_open("thief").await);

    let allow = AllowSourceRequest {
        service: "catalog".to_owned(),
        source: SOURCE.to_owned(),
        namespace: "events-other".to_owned(),
        deny: false,
        options: Some(ChangeOptions::default()),
    };
    let allowed = fixture.sources().await.allow_source(allow).await;
    allowed.expect("allowed");
    others.wait_for_gate("thief").await;
    instances.push("thief Ready");
    fixture.wait_for_instances("catalog", &instances).await;

    assert_eq!(others.events().await, rejections);
    let events = wait_for("Events", async || pods.events().await, |e| e.len() >= 3).await;
    let titles = Vec::from_iter(events.iter().filter_map(|event| event.split(':').next()));
    let expected = [
        "bare Warning NoPreStopHook",
        "bare Warning NoReadinessGate",
        "invalid Warning InvalidLabel",
    ];
    assert_eq!(titles, expected);
    assert!(!pods.is_gate_open("invalid").await);
}

pub(crate) async fn extreme_pod_fields_do_not_break_sync(plane: &ControlPlane) {
    let fixture = Fixture::new(plane, "extreme", 1).await;
    let pods = &fixture.pods;
    let mut sync = fixture.start_sync("watches");
    pods.create(pods.manifest("odd", "catalog", "v1"), false)
        .await;
    pods.run("plain", "catalog", "v1").await;
    pods.wait_for_gate("plain").await;

    let time = "9999-12-31T23:59:59Z";
    let nested = (0..150).fold(json!({}), |inner, _| json!({ "f:a": inner }));
    let fields = json!([{ "op": "add", "path": "/metadata/managedFields/-", "value": {
        "manager": "tenant", "operation": "Update", "apiVersion": "v1",
        "time": time, "fieldsType": "FieldsV1", "fieldsV1": nested,
    } }]);
    let ready = ["ContainersReady", "Ready"]
        .map(|kind| json!({ "type": kind, "status": "True", "lastTransitionTime": time }));
    let status = json!({ "status": { "conditions": ready } });
    let patch = |arguments: String| plane.kubectl(&format!("patch pod odd -n extreme {arguments}"));
    patch(format!("--type=json --patch={fields}"));
    patch(format!("--subresource=status --patch={status}"));
    let opened = "opened the readiness gate pod=extreme/odd";
    fixture.wait_for_log("watches", opened).await;

    sync.kill();
    let _sync = fixture.start_sync("lists");
    pods.delete("plain", 0).await;
    fixture.wait_for_instances("catalog", &["odd Ready"]).await;
}

pub(crate) async fn watch_permission_is_enough_to_register(plane: &ControlPlane) {
    let fixture = Fixture::without_permissions(plane, "few", 1).await;
    let pods = &fixture.pods;
    create_node(plane, "few").await;
    for namespace in ["few", "few-other"] {
        plane.kubectl(&format!(
            "create role watch -n {namespace} --verb=list,watch --resource=pods"
        ));
        plane.kubectl(&format!(
            "create rolebinding watch -n {namespace} --role=watch \
             --serviceaccount=few:trimtab-sync"
        ));
    }

    let _sync = fixture.start_sync("sync");
    pods.run("invalid", "Catalog", "v1").await;
    pods.run("a", "catalog", "v1").await;
    for failure in ["look up Node zones", "open readiness gate", "create Event"] {
        fixture
            .wait_for_log("sync", &format!("failed to {failure}"))
            .await;
    }
    pods.run("b", "catalog", "v1").await;
    let both = ["a Ready", "b Ready"];
    fixture.wait_for_instances("catalog", &both).await;

    plane.grant_permissions("few");
    pods.wait_for_gate("a").await;
    wait_for("an Event", async || pods.events().await, |e| e.len() == 1).await;
}
