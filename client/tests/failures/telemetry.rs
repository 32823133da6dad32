//! Client metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use tonic::Code;
use trimtab_client::Client;
use trimtab_client::explain::Verdict;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::traffic::get;

use crate::instance::{Fault, Instance};

/// Records metric values in memory, keyed by name and labels.
#[derive(Clone, Default)]
struct TestRecorder(Arc<Mutex<BTreeMap<String, Arc<Number>>>>);

#[derive(Default)]
struct Number(AtomicU64);

impl TestRecorder {
    fn number(&self, key: &Key) -> Arc<Number> {
        let labels: Vec<String> = key
            .labels()
            .map(|label| format!("{}={}", label.key(), label.value()))
            .collect();
        let name = format!("{}{{{}}}", key.name(), labels.join(","));
        Arc::clone(self.0.lock().unwrap().entry(name).or_default())
    }

    /// Sums all series whose `name{labels}` string starts with `prefix`.
    fn sum(&self, prefix: &str) -> f64 {
        let numbers = self.0.lock().unwrap();
        let matching = numbers.iter().filter(|(name, _)| name.starts_with(prefix));
        matching
            .map(|(_, number)| f64::from_bits(number.0.load(Ordering::SeqCst)))
            .sum()
    }

    fn get(&self, name: &str) -> f64 {
        let numbers = self.0.lock().unwrap();
        let number = numbers
            .get(name)
            .unwrap_or_else(|| panic!("no {name} in {:?}", numbers.keys()));
        f64::from_bits(number.0.load(Ordering::SeqCst))
    }
}

impl Number {
    fn update(&self, change: impl Fn(f64) -> f64) {
        let update = |bits| Some(change(f64::from_bits(bits)).to_bits());
        self.0
            .try_update(Ordering::SeqCst, Ordering::SeqCst, update)
            .unwrap();
    }
}

impl CounterFn for Number {
    fn increment(&self, value: u64) {
        self.update(|number| number + value as f64);
    }

    fn absolute(&self, value: u64) {
        self.update(|_| value as f64);
    }
}

impl GaugeFn for Number {
    fn increment(&self, value: f64) {
        self.update(|number| number + value);
    }

    fn decrement(&self, value: f64) {
        self.update(|number| number - value);
    }

    fn set(&self, value: f64) {
        self.update(|_| value);
    }
}

/// Histograms only count their samples.
impl HistogramFn for Number {
    fn record(&self, _: f64) {
        self.update(|number| number + 1.0);
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.number(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.number(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.number(key))
    }
}

#[tokio::test]
async fn requests_retries_and_ejections_are_counted_by_group() {
    let recorder = TestRecorder::default();
    // A thread-local recorder works because the test runtime is single-threaded.
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 2).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let service = client.service("catalog").idempotent(true);
    let catalog = CatalogClient::new(service.connect().await.unwrap());
    for item_id in 0..100 {
        get(&catalog, item_id).await.unwrap();
    }
    let requests = "trimtab_client_requests_total{service=catalog,group=v1,outcome=success}";
    assert_eq!(recorder.get(requests), 100.0);
    let seconds = "trimtab_client_request_duration_seconds{service=catalog,group=v1}";
    assert_eq!(recorder.get(seconds), 100.0);
    let up = "trimtab_client_instances{service=catalog,group=v1,state=connected}";
    assert_eq!(recorder.get(up), 2.0);
    assert_eq!(
        recorder.get("trimtab_client_unreachable_weight_ratio{service=catalog}"),
        0.0
    );
    let revision = recorder.get("trimtab_client_revision{service=catalog}");
    assert!(revision >= 1.0, "{revision}");

    instances[0].fail(Fault::Error(Code::Internal));
    let ejected = "trimtab_client_ejected_instances{service=catalog,group=v1}";
    let started = Instant::now();
    while recorder.get(ejected) == 0.0 {
        get(&catalog, 1).await.unwrap();
        assert!(started.elapsed() < WAIT_TIMEOUT, "it is not ejected");
    }
    let failed = "trimtab_client_requests_total{service=catalog,group=v1,outcome=failure}";
    assert!(recorder.get(failed) >= 5.0);
    let retries = "trimtab_client_retries_total{service=catalog,reason=failed}";
    assert_eq!(recorder.get(retries), recorder.get(failed));
    let ejections =
        "trimtab_client_ejections_total{service=catalog,group=v1,reason=consecutive_failures}";
    assert_eq!(recorder.get(ejections), 1.0);
}

#[tokio::test]
async fn avoided_instance_is_counted_and_explained() {
    let recorder = TestRecorder::default();
    // A thread-local recorder works because the test runtime is single-threaded.
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 3).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());

    instances[0].fail(Fault::Error(Code::ResourceExhausted));
    let avoided = "trimtab_client_avoided_instances{service=catalog,group=v1}";
    // An instance that connects late may not have had a request by the time the first is avoided.
    let has_unused_instance = || {
        let explanation = balancer.explain();
        let instances = &explanation.groups[0].instances;
        instances.iter().any(|one| one.error_rate.is_none())
    };
    let started = Instant::now();
    while recorder.get(avoided) == 0.0 || has_unused_instance() {
        drop(get(&catalog, 1).await);
        assert!(started.elapsed() < WAIT_TIMEOUT, "it is not avoided");
    }
    assert_eq!(recorder.get(avoided), 1.0);

    let explanation = balancer.explain();
    let instances = &explanation.groups[0].instances;
    let facts = Vec::from_iter(instances.iter().map(|one| (one.verdict, one.error_rate)));
    let healthy = (Verdict::Active, Some(0.0));
    assert_eq!(facts, [(Verdict::Avoided, Some(1.0)), healthy, healthy]);
}

#[tokio::test]
async fn per_instance_metrics_are_opt_in() {
    let recorder = TestRecorder::default();
    // A thread-local recorder works because the test runtime is single-threaded.
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start(1).await;
    let _instances = Instance::registered(&cluster, "v1", 2).await;
    for wanted in [false, true] {
        let client = Client::builder().instance_metrics(wanted);
        let client = client.endpoints(&cluster.endpoints()).build().unwrap();
        let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
        for item_id in 0..100 {
            get(&catalog, item_id).await.unwrap();
        }
        let counted =
            recorder.sum("trimtab_client_instance_requests_total{service=catalog,group=v1,");
        assert_eq!(counted, if wanted { 100.0 } else { 0.0 });
    }
}
