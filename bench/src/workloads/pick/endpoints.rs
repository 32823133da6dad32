//! A picker over fake endpoints that need no sockets.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use http::request::Parts;
use trimtab_client_core::balance::endpoint::{Connection, Endpoint, PickContext};
use trimtab_client_core::balance::endpoint_set::EndpointSet;
use trimtab_client_core::balance::endpoint_stats::{ConnectionState, EndpointStats};
use trimtab_client_core::balance::pick_endpoint::pick;
use trimtab_client_core::balance::picker::Picker;
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::error::Error;
use trimtab_client_core::load_report::Loads;
use trimtab_client_core::outcome::Outcome;
use trimtab_client_core::policy::{Balancing, Policy};
use trimtab_client_core::sticky::Affinity;
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_proto::v1 as wire;

const SERVICE: &str = "bench";

/// The simulated latency of every endpoint.
const LATENCY: Duration = Duration::from_micros(500);

/// A service's picker, wrapped in an `ArcSwap` as it is in the client.
pub(crate) struct Endpoints {
    picker: ArcSwap<Picker<Arc<Endpoint<FakeConnection>>>>,
}

/// A stub connection that always reports itself as connected.
#[derive(Debug)]
struct FakeConnection {
    address: Arc<str>,
    stats: Arc<EndpointStats>,
}

impl Endpoints {
    /// Creates `count` endpoints in two groups, where the canary has 10% of the endpoints and 1% of
    /// the traffic.
    pub(crate) fn new(count: usize, rules: Vec<wire::Rule>) -> Result<Self, Error> {
        let mut view = canary_view(count);
        view.route.get_or_insert_default().rules = rules;
        let view = ReceivedView::decode(&trimtab_proto::view::encode(view))?;

        let caller = CallerInfo {
            id: "bench".into(),
            secret: 0,
            name: String::new(),
            zone: "".into(),
            connections_max: usize::MAX,
            instance_metrics: false,
            reads_bodies: true,
            part_of: String::new(),
        };

        let loads = Arc::new(Loads::new(&SERVICE.into()));
        let now = Instant::now();
        let mut endpoint_set = EndpointSet::new(Arc::new(caller), loads, now);
        endpoint_set.apply_view(Arc::clone(view.view()), Some(1), now, FakeConnection::open);

        let context = PickContext {
            revision: 1,
            started: now,
            bucket: None,
            follows_weights: true,
            is_hashed: false,
        };
        for endpoint in endpoint_set.endpoints() {
            let request = endpoint.record_request_start(None, context);
            let _ = endpoint.record_request_end(&request, Outcome::Success, now + LATENCY);
        }

        let picker = endpoint_set.picker(now, &mut rand::rng());
        Ok(Self {
            picker: ArcSwap::from_pointee(picker),
        })
    }

    /// Evaluates the rules against `request` and picks an endpoint. Returns a pointer to it, or
    /// null if none is available.
    pub(crate) fn pick(&self, request: Option<&Parts>) -> *const u8 {
        let picker = self.picker.load();
        let now = Instant::now();
        let (picker, _) = picker.for_request(request);
        let affinity = Affinity::default();
        let picked = pick(picker, &mut None, &[], &affinity, now, &mut rand::rng());
        picked.map_or(std::ptr::null(), |(endpoint, _)| {
            Arc::as_ptr(endpoint).cast()
        })
    }
}

impl FakeConnection {
    fn open(address: &Arc<str>, _: Option<&Arc<str>>) -> Arc<Self> {
        let stats = EndpointStats::default();
        stats.set_state(ConnectionState::Connected);
        Arc::new(Self {
            address: Arc::clone(address),
            stats: Arc::new(stats),
        })
    }
}

impl Connection for FakeConnection {
    fn address(&self) -> &Arc<str> {
        &self.address
    }

    fn stats(&self) -> &Arc<EndpointStats> {
        &self.stats
    }

    fn retry_now(&self) {}

    fn close(&self) {}
}

fn canary_view(count: usize) -> wire::View {
    let canary = count / 10;
    let groups = [("v1", 9_900, count - canary), ("v2", 100, canary)];
    let instance = |group: &str, number: usize| wire::Instance {
        id: format!("{group}-{number:05}"),
        group: group.to_owned(),
        address: format!("{group}-{number}:80"),
        capacity: 100,
        status: wire::InstanceStatus::Ready.into(),
        ..wire::Instance::default()
    };
    let instances = groups
        .iter()
        .flat_map(|(group, _, count)| (0..*count).map(move |number| instance(group, number)));
    let weights = groups.iter().map(|(group, weight, _)| wire::GroupWeight {
        group: (*group).to_owned(),
        basis_points: *weight,
    });

    let mut policy = Policy::default();
    policy.balancing = Balancing::LeastLoaded;
    wire::View {
        service: SERVICE.to_owned(),
        revision: 1,
        route: Some(wire::Route {
            weights: weights.collect(),
            policy: Some(wire::RoutePolicy::from(&policy)),
            ..wire::Route::default()
        }),
        instances: instances.collect(),
        ..wire::View::default()
    }
}
