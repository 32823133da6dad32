//! Tests for `trimtab source`, and for tearing down a group that a source manages.

use tonic::transport::Endpoint;
use trimtab_proto::v1::SourceInstance;
use trimtab_tests::source::{SourceStream, pod};

use crate::process::start_registry;

#[tokio::test(flavor = "multi_thread")]
async fn operator_allows_a_namespace_tears_down_its_group_and_removes_the_source() {
    let registry = start_registry();
    let endpoint = Endpoint::from_shared(format!("http://{}", registry.endpoints())).unwrap();
    let stream = SourceStream::open(endpoint.connect_lazy(), "prod", "sync-1").await;
    let mut stream = stream.unwrap();
    assert!(stream.heartbeat().await.unwrap());
    let next = SourceInstance {
        namespace: "next".to_owned(),
        ..pod("v2", "b")
    };
    let pods = [pod("v1", "a"), next];
    let mut rejected = async || stream.sync("catalog", &pods).await.unwrap().rejected.len();
    assert_eq!(rejected().await, 1);
    registry.json(&["source", "allow", "catalog", "prod/next"]);
    assert_eq!(rejected().await, 0);
    let list = registry.run(&["source", "list"]).stdout;
    assert!(list.contains("prod/next, prod/shop"), "{list}");

    registry.json(&["switch", "catalog", "v2"]);
    let done = registry.run(&["teardown", "catalog", "v1", "--idle-for=0s", "--wait"]);
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    let command = "kubectl delete deployment/catalog-v1 --namespace shop";
    assert!(done.stderr.contains(command), "{}", done.stderr);
    assert!(!done.stderr.contains("removed "), "{}", done.stderr);
    assert_eq!(rejected().await, 0);
    let status = registry.json(&["status", "catalog"]);
    assert_eq!(status["groups"][0]["state"], "retiring");
    assert_eq!(status["instances"][0]["status"], "draining");

    let last = registry.run(&["source", "deny", "catalog", "prod/next", "--output=json"]);
    last.assert_error(1, "rejected");
    let removed = registry.json(&["source", "remove", "prod", "--force"]);
    assert_eq!(removed["removed"], 2);
}
