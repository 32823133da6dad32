//! Addressing a group directly as `GROUP.SERVICE`, regardless of its weight.

use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{DeregisterRequest, LeaseRef};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::watch_stream::Watch;

#[tokio::test(flavor = "multi_thread")]
async fn dark_group_can_be_watched_by_name() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    // The caller subscribes before the group exists.
    let mut watch = Watch::open(&cluster, 1, "w").await;
    watch.subscribe("v2.catalog", None).await;
    assert!(matches!(watch.next().await, ResponseKind::Absent(_)));

    let first = cluster.register(1, "catalog", "v2", "b").await;
    let (_, view) = watch.next_view().await;
    assert_eq!(view.service, "v2.catalog");
    let route = view.route.expect("a route");
    assert_eq!(route.weights[0].group, "v2");
    assert_eq!(route.weights[0].basis_points, 10_000);
    assert_eq!(view.instances.len(), 1);

    cluster.register(1, "catalog", "v2", "c").await;
    let (_, view) = watch.next_view().await;
    assert_eq!(view.instances.len(), 2);
    let resolved = cluster.operator().resolve("v2.catalog", false).await;
    assert_eq!(resolved.expect("resolved").instances.len(), 2);

    let lease = LeaseRef {
        service: "catalog".to_owned(),
        instance_id: "b".to_owned(),
        lease: first.lease,
    };
    let request = DeregisterRequest {
        lease: Some(lease),
        ..DeregisterRequest::default()
    };
    let deregistered = cluster.registration(1).deregister(request).await;
    deregistered.expect("deregistered");
    let (_, view) = watch.next_view().await;
    assert_eq!(view.instances.len(), 1);
}
