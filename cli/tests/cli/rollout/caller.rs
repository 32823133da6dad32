//! A fake caller that sends synthetic load reports, split by weight, in place of real traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::UnboundedReceiverStream;
use trimtab_proto::latency::bucket;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{
    Ack, GroupLoad, Hello, LoadReports, MethodRequests, RequestCount, Route, Subscribe,
    WatchRequest,
};
use trimtab_proto::view::decode;

use super::Releases;

const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Number of requests per service in each report.
const REQUESTS: u32 = 2_000;

const BASE_LATENCY: Duration = Duration::from_millis(20);

/// Faults to simulate. `failed_percent` and `added_latency` only apply to `catalog` v2.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) failed_percent: u32,
    /// Error rate for every other group.
    pub(super) control_failed_percent: u32,
    pub(super) added_latency: Duration,
    pub(super) sends_no_acks: bool,
}

/// Sends load reports until dropped.
pub(super) struct Caller {
    _runtime: Runtime,
}

impl Caller {
    /// Starts the caller and waits for the registry to show traffic to all `services`.
    pub(super) fn start(releases: &Releases, services: &'static [&str], faults: Faults) -> Self {
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(report(releases.registry.endpoints(), services, faults));
        for service in services {
            let status = ["status", service];
            let registry = &releases.registry;
            registry.until(&status, |status| {
                status["totals"]["requests"].as_u64() > Some(0)
            });
        }
        Self { _runtime: runtime }
    }
}

async fn report(endpoint: String, services: &[&str], faults: Faults) {
    let (requests, receiver) = mpsc::unbounded_channel();
    // Sending only fails once the registry has shut down.
    let send = |kind| drop(requests.send(WatchRequest { kind: Some(kind) }));
    send(RequestKind::Hello(Hello {
        caller_id: "web".into(),
        name: "web".into(),
        ..Hello::default()
    }));
    for service in services {
        send(RequestKind::Subscribe(Subscribe {
            service: (*service).into(),
            ..Subscribe::default()
        }));
    }
    let client = DiscoveryClient::connect(format!("http://{endpoint}")).await;
    let requested = UnboundedReceiverStream::new(receiver);
    let mut responses = client.unwrap().watch(requested).await.unwrap().into_inner();
    let mut routes = BTreeMap::new();
    let mut ticks = interval(REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            response = responses.message() => {
                let Ok(Some(response)) = response else { return };
                let Some(ResponseKind::View(update)) = response.kind else { continue };
                routes.insert(update.service.clone(), decode(&update).unwrap().route().clone());
                if !faults.sends_no_acks {
                    send(RequestKind::Ack(Ack { service: update.service, revision: update.revision }));
                }
            }
            _ = ticks.tick() => send(RequestKind::LoadReports(loads(&routes, faults))),
        }
    }
}

fn loads(routes: &BTreeMap<String, Route>, faults: Faults) -> LoadReports {
    let mut reports = LoadReports::default();
    for (service, route) in routes {
        for weight in &route.weights {
            let is_faulty = service == "catalog" && weight.group == "v2";
            let control_faults = Faults {
                failed_percent: faults.control_failed_percent,
                ..Faults::default()
            };
            let faults = if is_faulty { faults } else { control_faults };
            let requests = REQUESTS * weight.basis_points / 10_000;
            let latency = BASE_LATENCY + faults.added_latency;
            let mut latency_buckets = vec![0; bucket(latency)];
            latency_buckets.push(requests);
            let counts = vec![RequestCount {
                requests: requests.into(),
                latency_micros: (latency * requests).as_micros() as u64,
                response_bytes: (100 * requests).into(),
                ..RequestCount::default()
            }];
            reports.loads.push(GroupLoad {
                methods: vec![MethodRequests {
                    method: "other".to_owned(),
                    counts,
                }],
                service: service.clone(),
                group: weight.group.clone(),
                requests: requests.into(),
                errors: (requests * faults.failed_percent / 100).into(),
                latency_total: (latency * requests).try_into().ok(),
                latency_buckets,
                ..GroupLoad::default()
            });
        }
    }
    reports
}
