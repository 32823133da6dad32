//! Validation and propagation of load balancing policies.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use trimtab_admin::change::{
    CanaryShare, ChangeOptions, RollbackTarget, ServiceShift, ShiftTarget, Undo,
};
use trimtab_client::policy::{Balancing, FallbackPolicy, Policy};
use trimtab_client::sticky::StickyKey;
use trimtab_client::{Client, EndpointPicker, Error};
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{self, ChangeKind, Route, ShiftResponse, View};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::Instance;
use trimtab_tests::watch_stream::Watch;

/// Returns a policy with every field set to a non-default value.
fn non_default_policy() -> Policy {
    let mut policy = Policy::default();
    policy.fallback = FallbackPolicy::None;
    policy.balancing = Balancing::ConsistentHash;
    policy.prefer_zone = true;
    policy.subset_size = NonZeroU32::new(50);
    policy.slow_start = Duration::from_secs(20);
    policy.outliers.enabled = false;
    policy.outliers.consecutive_failures = 3;
    policy.outliers.max_ejected_percent = 20;
    policy.outliers.base_ejection = Duration::from_secs(10);
    policy
}

async fn shift(
    cluster: &Cluster,
    target: ShiftTarget,
    policy: Option<Policy>,
) -> Result<ShiftResponse, Error> {
    let mut shift = ServiceShift::new("catalog", target);
    shift.policy = policy;
    let operator = cluster.operator();
    operator.shift(&[shift], &ChangeOptions::default()).await
}

fn canary(basis_points: u32) -> ShiftTarget {
    ShiftTarget::Canary {
        group: "v2".to_owned(),
        share: CanaryShare::BasisPoints(basis_points),
    }
}

async fn current(cluster: &Cluster) -> Route {
    let operator = cluster.operator();
    operator
        .route("catalog")
        .await
        .expect("a route")
        .route()
        .clone()
}

async fn catalog() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    cluster
}

/// Skips views until the route is at `revision`, and returns that route.
async fn route_of(watch: &mut Watch, revision: u64) -> v1::Route {
    loop {
        let ResponseKind::View(update) = watch.next().await else {
            continue;
        };
        let view: View = prost::Message::decode(update.view).expect("a view");
        if view.route_revision == revision {
            return view.route.expect("a route");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_reaches_callers_at_every_replica() {
    let cluster = catalog().await;
    let mut watches = Vec::new();
    for id in cluster.running() {
        let watch = Watch::open(&cluster, id, &format!("w{id}")).await;
        watch.subscribe("catalog", None).await;
        watches.push(watch);
    }
    shift(&cluster, canary(100), None).await.expect("shifted");
    let changed = shift(&cluster, ShiftTarget::Keep, Some(non_default_policy())).await;
    let changed = changed.expect("changed");
    assert_eq!(changed.changes[0].kind(), ChangeKind::Policy);
    for watch in &mut watches {
        let route = route_of(watch, changed.revision).await;
        let weights: Vec<u32> = route
            .weights
            .iter()
            .map(|weight| weight.basis_points)
            .collect();
        assert_eq!(weights, [9_900, 100]);
        let policy = route.policy.expect("a policy");
        assert_eq!(policy.fallback(), trimtab_proto::v1::FallbackPolicy::None);
        assert!(policy.prefer_zone);
        assert_eq!(policy.balancing(), v1::Balancing::ConsistentHash);
        assert_eq!(policy.subset_size, 50);
        assert_eq!(policy.slow_start.map(|duration| duration.seconds), Some(20));
        let outliers = policy.outliers.expect("a policy for outliers");
        assert!(outliers.disabled);
        assert_eq!(outliers.consecutive_failures, 3);
        assert_eq!(outliers.max_ejected_percent, 20);
        assert_eq!(
            outliers.base_ejection.map(|duration| duration.seconds),
            Some(10)
        );
    }
    assert_eq!(
        current(&cluster).await.policy.as_ref().map(Policy::from),
        Some(non_default_policy())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_restores_the_policy_after_a_restart() {
    let mut cluster = catalog().await;
    let first = shift(&cluster, canary(100), Some(non_default_policy()))
        .await
        .expect("shifted");
    let before = current(&cluster).await;
    let switched = ShiftTarget::SwitchTo("v2".to_owned());
    shift(&cluster, switched, Some(Policy::default()))
        .await
        .expect("switched");
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.restart(id).await;
    }
    let target = RollbackTarget::new("catalog", Undo::Since(first.revision));
    let operator = cluster.operator();
    let options = ChangeOptions::default();
    let back = operator.rollback(&[target], &options).await;
    assert_eq!(back.expect("rolled back").changes[0].after(), &before);
    assert_eq!(current(&cluster).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_policy_is_rejected() {
    let cluster = catalog().await;
    let rejected = shift(&cluster, ShiftTarget::Keep, None).await;
    let Err(Error::Invalid(rejection)) = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!(rejection.details.field.as_deref(), Some("target"));
    let mut too_much = Policy::default();
    too_much.subset_size = NonZeroU32::new(10_001);
    let rejected = shift(&cluster, ShiftTarget::Keep, Some(too_much)).await;
    let message = rejected.expect_err("out of range").to_string();
    let output = "policy.subset_size must be between 0 and 10000 (got \"10001\")";
    assert!(message.contains(output), "{message}");
}

/// Picks an endpoint `requests` times and returns the count for each instance.
async fn picks(
    picker: &EndpointPicker,
    requests: u32,
    key: Option<&StickyKey>,
) -> BTreeMap<String, u32> {
    let mut counts = BTreeMap::new();
    for _ in 0..requests {
        let picked = match key {
            Some(key) => picker.pick_for_key(key).await,
            None => picker.pick().await,
        }
        .expect("an instance");
        *counts.entry(picked.instance_id().to_owned()).or_default() += 1;
        picked.success();
    }
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn running_caller_applies_a_new_policy() {
    const REQUESTS: u32 = 60;
    let cluster = Cluster::start(1).await;
    let ids = ["a", "b", "c"];
    let instances = ids.map(|id| Instance::start("v1", id));
    for (id, instance) in ids.iter().zip(&instances) {
        let address = instance.address();
        cluster.register_at(1, "catalog", "v1", id, &address).await;
    }
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let picker = client.picker("catalog").connect().await.expect("known");
    eventually(
        "calls to all instances",
        async || picks(&picker, REQUESTS, None).await,
        |counts| counts.len() == ids.len(),
    )
    .await;
    let set = async |balancing| {
        let mut policy = Policy::default();
        policy.balancing = balancing;
        let changed = shift(&cluster, ShiftTarget::Keep, Some(policy)).await;
        let revision = changed.expect("changed").revision;
        eventually(
            "the new view",
            async || picker.explain().revision,
            |used| *used >= revision,
        )
        .await;
    };

    set(Balancing::RoundRobin).await;
    let counts = picks(&picker, REQUESTS, None).await;
    assert!(
        counts.values().all(|count| *count == REQUESTS / 3),
        "{counts:?}"
    );

    set(Balancing::ConsistentHash).await;
    for user in ["ann", "bob"] {
        let counts = picks(&picker, REQUESTS, Some(&StickyKey::new(user))).await;
        assert_eq!(counts.len(), 1, "{user}: {counts:?}");
    }
    let mut met = BTreeSet::new();
    for user in 0..REQUESTS {
        let key = StickyKey::new(format!("user-{user}"));
        met.extend(picks(&picker, 1, Some(&key)).await.into_keys());
    }
    assert_eq!(met.len(), ids.len(), "the keys must use all instances");
}
