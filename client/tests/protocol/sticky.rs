//! Sticky routing and `explain` output.

use std::collections::{BTreeMap, BTreeSet};

use tonic::Request;
use trimtab_client::explain::{FallbackLevel, Verdict};
use trimtab_client::sticky::{Bucket, StickyKey};
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService, InstanceStatus};

use trimtab_tests::eventually::until;
use trimtab_tests::instance::Instance;

fn catalog(weights: &[(&str, u32)], instances: &[&Instance]) -> FakeService {
    let mut service = FakeService::new("catalog");
    service.set_weights(weights);
    for instance in instances {
        let address = instance.address();
        service.insert_instance(FakeInstance::new(&instance.id, &instance.group, address));
    }
    service
}

/// Returns the bucket sent with the instance's most recent request.
fn request_bucket(instance: &Instance) -> Option<Bucket> {
    Bucket::from_headers(instance.metadata().as_ref())
}

/// Sends a request with the given extension, and returns the group that responded.
async fn send<T: Clone + Send + Sync + 'static>(balancer: &Balancer, with: &T) -> String {
    let mut request = Request::new(GetItemRequest { item_id: 1 });
    request.extensions_mut().insert(with.clone());
    let mut catalog = CatalogClient::new(balancer.clone());
    catalog.get_item(request).await.unwrap().into_inner().group
}

#[tokio::test]
async fn sticky_key_keeps_its_group_and_its_bucket_is_sent() {
    let (v1, v2) = (Instance::start("v1", "a"), Instance::start("v2", "b"));
    let registry = FakeRegistry::start().await.unwrap();
    let half = [("v1", 5_000), ("v2", 5_000)];
    registry.publish(catalog(&half, &[&v1, &v2])).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let keys: Vec<StickyKey> = (0..40)
        .map(|n| StickyKey::new(format!("user-{n}")))
        .collect();
    let mut groups = BTreeMap::new();
    for round in 0..3 {
        for (number, key) in keys.iter().enumerate() {
            let group = send(&balancer, key).await;
            let known = groups.entry(number).or_insert_with(|| group.clone());
            assert_eq!(*known, group, "round {round}");
        }
    }
    let both: BTreeSet<&String> = groups.values().collect();
    assert_eq!(both.len(), 2);

    // An instance can propagate the bucket it received to its own outgoing requests.
    send(&balancer, &keys[7]).await;
    let requested = [&v1, &v2]
        .into_iter()
        .find(|instance| instance.group == groups[&7])
        .unwrap();
    let bucket = request_bucket(requested).unwrap();
    assert_eq!(send(&balancer, &bucket).await, groups[&7]);
    let picker = client.picker("catalog").connect().await.unwrap();
    let picked = picker.pick_for_key(&keys[7]).await.unwrap();
    assert_eq!(
        (picked.group(), picked.bucket()),
        (&*groups[&7], Some(bucket))
    );
    picked.success();
    let picked = picker
        .pick_for_bucket(Bucket::new(9_999).unwrap())
        .await
        .unwrap();
    assert_eq!(picked.group(), "v2");
    picked.success();

    // Requests without a key carry no bucket. It may take several to reach both groups.
    let last_buckets = || [&v1, &v2].map(request_bucket);
    for _ in 0..100 {
        crate::watching::call(&balancer).await;
        if last_buckets() == [None, None] {
            break;
        }
    }
    assert_eq!(last_buckets(), [None, None]);

    // Keys already on v2 must stay there when its weight increases.
    let more = [("v1", 2_000), ("v2", 8_000)];
    let revision = registry
        .change("catalog", |service| service.set_weights(&more))
        .unwrap();
    until("the new weights", || balancer.revision() >= revision).await;
    for (number, key) in keys.iter().enumerate().filter(|(n, _)| groups[n] == "v2") {
        assert_eq!(send(&balancer, key).await, "v2", "{number}");
    }
}

#[tokio::test]
async fn explain_shows_why_instances_are_skipped() {
    let (v1, gone) = (Instance::start("v1", "a"), Instance::start("v1", "gone"));
    let (v2, suspect) = (Instance::start("v2", "b"), Instance::start("v1", "s"));
    let registry = FakeRegistry::start().await.unwrap();
    let mut service = catalog(&[("v1", 10_000)], &[&v1, &gone, &v2, &suspect]);
    assert!(service.set_status("s", InstanceStatus::Suspect));
    registry.publish(service).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    drop(gone);
    let verdict = |group: usize, id: &str| {
        let explanation = balancer.explain();
        let instances = &explanation.groups.get(group)?.instances;
        Some(instances.iter().find(|instance| instance.id == id)?.verdict)
    };
    until("the expected verdicts", || {
        verdict(0, "gone") == Some(Verdict::NotConnected)
            && verdict(0, "s") == Some(Verdict::Suspect)
            && verdict(0, "a") == Some(Verdict::Active)
            && verdict(1, "b") == Some(Verdict::GroupHasNoShare)
    })
    .await;
    crate::watching::call(&balancer).await;
    let explanation = balancer.explain();
    let a = &explanation.groups[0].instances[0];
    assert!(a.latency.is_some() && a.in_flight == 0);
    assert!((explanation.groups[0].share - 100.0).abs() < 1e-9);
    let table = explanation.to_string();
    assert!(table.contains("skipped: not connected"), "{table}");
    assert_eq!(a.verdict, Verdict::Active);
    assert_eq!(explanation.level, FallbackLevel::Weighted);
}
