//! Tests the stream state machine against simulated Envoy and gRPC clients, and against invalid
//! requests.

use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use prost::Message;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, Node, Status};
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::name::Address;
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};

use self::caller::{Caller, ClientKind};
use super::{Action, Stream};
use crate::adapters::xds::names::Type;
use crate::adapters::xds::resources;
use crate::adapters::xds::service_state::{DRAIN_TIME, OUTAGE_DELAY};
use crate::adapters::xds::snapshot::ServiceSnapshot;
use crate::adapters::xds::snapshot::{Audience, Preferences};
use crate::callers::views::fallback::testing::Catalog;

mod announcement;
mod caller;

const CLIENT_KINDS: [ClientKind; 3] = [ClientKind::Envoy, ClientKind::Grpc, ClientKind::Go];
const START: Duration = Duration::ZERO;

fn snapshot(catalog: &Catalog) -> ServiceSnapshot {
    let audience = Audience {
        has_certificate: true,
        ..Audience::default()
    };
    ServiceSnapshot::new(
        &catalog.view(),
        audience,
        &Preferences::default(),
        Address::socket_addr,
    )
}

/// Publishes the catalog's current view to the stream.
fn publish(caller: &mut Caller, now: Duration, catalog: &Catalog) {
    let latest = Arc::new(snapshot(catalog));
    caller
        .stream
        .update_service(now, &Catalog::name(), Some(latest));
}

/// Returns a client that is fully in sync with `catalog`.
fn synced_client(client_kind: ClientKind, catalog: &Catalog) -> Caller {
    let mut caller = Caller::new(client_kind);
    while caller.send(START) {}
    publish(&mut caller, START, catalog);
    caller.settle(START);
    caller
}

fn weights(caller: &Caller) -> Vec<(&str, u32)> {
    let route = caller.route.iter();
    route
        .map(|(name, weight)| (name.as_str(), *weight))
        .collect()
}

#[test]
fn cluster_change_requires_cluster_and_endpoint_acks() {
    for client_kind in CLIENT_KINDS {
        let mut catalog = Catalog::with(&[("v1", 2)]);
        let mut caller = synced_client(client_kind, &catalog);
        let before = caller.acked_revision;
        let mut policy = RoutePolicy::default();
        policy.outliers.disabled = true;
        catalog.set_policy(policy);
        publish(&mut caller, START, &catalog);
        while caller.respond(START) {}
        assert_eq!(caller.acked_revision, before, "{client_kind:?}");
        caller.settle(START);
        assert_eq!(caller.acked_revision, catalog.view().revision.0);
        assert!(caller.can_call());
    }
}

#[test]
fn excluded_gateway_has_no_route_until_it_is_allowed_again() {
    let catalog = Catalog::with(&[("v1", 2)]);
    let mut caller = synced_client(ClientKind::Envoy, &catalog);

    caller.stream.set_excluded(true).expect("one service");
    let unwatch = Action::Unwatch(Catalog::name());
    assert_eq!(caller.stream.take_actions(), [unwatch]);
    caller.settle(START);
    assert!(caller.route.is_empty() && caller.clusters.is_empty());

    caller.stream.set_excluded(false).expect("one service");
    publish(&mut caller, START, &catalog);
    caller.settle(START);
    assert_eq!(weights(&caller), [("catalog/v1", 10_000)]);
    assert!(caller.can_call());
}

#[test]
fn stream_does_not_pin_old_snapshots() {
    let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
    for client_kind in CLIENT_KINDS {
        let mut caller = synced_client(client_kind, &catalog);
        let mut old = Vec::new();
        for (v1, v2) in [(9_000, 1_000), (8_000, 2_000), (7_000, 3_000)] {
            catalog.set_weights(&[("v1", v1), ("v2", v2)]);
            let latest = Arc::new(snapshot(&catalog));
            old.push(Arc::downgrade(&latest));
            (caller.stream).update_service(START, &Catalog::name(), Some(latest));
            // Generate responses without acknowledging them.
            while caller.respond(START) {}
        }
        let kept: Vec<bool> = old
            .iter()
            .map(|snapshot| snapshot.strong_count() > 0)
            .collect();
        assert_eq!(kept, [false, false, true], "{client_kind:?}");
    }
}

#[test]
fn grpc_and_envoy_clients_acknowledge_the_final_weights() {
    let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
    for client_kind in CLIENT_KINDS {
        let mut caller = synced_client(client_kind, &catalog);
        catalog.set_weights(&[("v1", 9_500), ("v2", 500)]);
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        assert_eq!(
            weights(&caller),
            [("catalog/v1", 9_500), ("catalog/v2", 500)]
        );
        assert_eq!(
            caller.acked_revision,
            catalog.view().revision.0,
            "{client_kind:?}"
        );
        catalog.set_weights(&[("v1", 10_000)]);
    }
}

#[test]
fn envoy_keeps_its_route_until_it_has_the_new_cluster() {
    let mut catalog = Catalog::with(&[("v1", 1)]);
    let mut caller = synced_client(ClientKind::Envoy, &catalog);
    catalog.register("v2", "v2-0", "127.0.0.1:4001", "z1", 100);
    catalog.set_weights(&[("v2", 10_000)]);
    publish(&mut caller, START, &catalog);
    let mut last = weights(&caller).len();
    while caller.respond(START) {
        caller.receive();
        last = weights(&caller).len();
        assert_eq!(weights(&caller), [("catalog/v1", 10_000)]);
    }
    assert_eq!(last, 1);
    caller.settle(START);
    assert_eq!(weights(&caller), [("catalog/v2", 10_000)]);
}

#[test]
fn rejected_resource_is_reported_and_not_sent_again() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
    let first = [("v1", 9_000), ("v2", 1_000)];
    catalog.set_weights(&first);
    for client_kind in CLIENT_KINDS {
        let mut caller = synced_client(client_kind, &catalog);
        let before = caller.acked_revision;
        catalog.set_weights(&[("v1", 5_000), ("v2", 5_000)]);
        publish(&mut caller, START, &catalog);
        assert!(caller.respond(START));
        let rejected = caller.nack("no such policy");
        assert_eq!(rejected.type_url, Type::Route.url());
        caller.settle(START);
        assert_eq!(caller.rejections, ["no such policy"]);
        assert_eq!(
            weights(&caller),
            [("catalog/v1", 9_000), ("catalog/v2", 1_000)]
        );
        assert_eq!(caller.acked_revision, before);
        catalog.set_weights(&first);
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        assert_eq!(caller.acked_revision, catalog.view().revision.0);
    }
}

#[test]
fn cluster_without_instances_is_emptied_after_a_minute() {
    for client_kind in CLIENT_KINDS {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        let mut caller = synced_client(client_kind, &catalog);
        catalog.declare("v1-0", DeclaredStatus::Draining);
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        assert!(caller.can_call());
        assert_eq!(caller.stream.next_deadline(START), Some(OUTAGE_DELAY));
        caller.settle(OUTAGE_DELAY - Duration::from_millis(1));
        assert!(caller.can_call());
        caller.settle(OUTAGE_DELAY);
        assert!(!caller.can_call(), "{client_kind:?}");
    }
}

#[test]
fn forbidding_a_group_bypasses_outage_delay() {
    let decisions: [fn(&mut Catalog); 2] = [
        |catalog| catalog.roll_back("v2"),
        |catalog| {
            catalog.set_policy(RoutePolicy {
                fallback: FallbackPolicy::None,
                ..RoutePolicy::default()
            });
        },
    ];
    for client_kind in CLIENT_KINDS {
        for decide in decisions {
            let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
            catalog.deregister("v1-0");
            let mut caller = synced_client(client_kind, &catalog);
            assert!(caller.can_call());
            decide(&mut catalog);
            publish(&mut caller, START, &catalog);
            caller.settle(START);
            assert!(!caller.can_call(), "{client_kind:?}");
        }
    }
}

/// The bootstrap config makes gRPC clients ignore resource deletion. A removed service's endpoints
/// must therefore be cleared explicitly, since its instances may have been revoked.
#[test]
fn cluster_of_a_removed_service_is_emptied_after_a_minute() {
    let mut caller = synced_client(ClientKind::Grpc, &Catalog::with(&[("v1", 1)]));
    caller.stream.update_service(START, &Catalog::name(), None);
    let mut sent = |now| {
        let responses = std::iter::from_fn(|| caller.stream.next_response(now));
        let endpoints = responses.filter(|response| response.type_url == Type::Endpoints.url());
        endpoints
            .flat_map(|response| response.resources)
            .collect::<Vec<_>>()
    };
    assert_eq!(sent(START), []);
    let empty = resources::no_endpoints("catalog/v1");
    assert_eq!(sent(OUTAGE_DELAY), [empty.body]);
}

#[test]
fn address_reuse_bypasses_outage_delay() {
    for client_kind in CLIENT_KINDS {
        let mut catalog = Catalog::with(&[("v1", 1)]);
        let mut caller = synced_client(client_kind, &catalog);
        // Another instance of the same service takes over the address.
        catalog.register("v2", "v2-0", "127.0.0.1:4000", "z1", 100);
        catalog.suspect(&["v1-0"]);
        catalog.declare("v2-0", DeclaredStatus::Draining);
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        assert!(!caller.can_call(), "{client_kind:?}");
    }
}

#[test]
fn drain_ack_waits_for_queued_requests() {
    let left_when = |sent_at: Option<Duration>| {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        catalog.set_weights(&[("v1", 10_000)]);
        let mut caller = synced_client(ClientKind::Grpc, &catalog);
        caller.wait_for(&["catalog/v1"]);
        catalog.set_weights(&[("v2", 10_000)]);
        publish(&mut caller, START, &catalog);
        caller.settle(START);
        // Waiting requests don't delay the route's ack, since new requests already use the new
        // route.
        assert_eq!(caller.acked_revision, catalog.view().revision.0);
        catalog.declare("v1-0", DeclaredStatus::Draining);
        publish(&mut caller, START, &catalog);
        let mut now = START;
        loop {
            if sent_at.is_some_and(|at| now >= at) {
                caller.wait_for(&[]);
            }
            caller.settle(now);
            if caller.acked_revision == catalog.view().revision.0 {
                return now;
            }
            let sent_at = sent_at.filter(|at| *at > now);
            let next = caller
                .stream
                .next_deadline(now)
                .into_iter()
                .chain(sent_at)
                .min();
            now = next.expect("a deadline should be pending");
        }
    };
    let soon = Duration::from_millis(400);
    assert_eq!(left_when(Some(soon)), soon);
    // A stuck client can only delay the ack by `DRAIN_TIME`.
    assert_eq!(left_when(None), DRAIN_TIME);
}

#[test]
fn unknown_service_is_reported_and_sent_once_registered() {
    let mut caller = Caller::new(ClientKind::Grpc);
    while caller.send(START) {}
    caller.stream.update_service(START, &Catalog::name(), None);
    let response = caller.stream.next_response(START).expect("a response");
    assert!(response.resources.is_empty());
    let error = &response.resource_errors[0];
    let name = error
        .resource_name
        .as_ref()
        .map(|resource| resource.name.as_str());
    assert_eq!(name, Some("catalog"));
    let mut late = synced_client(ClientKind::Grpc, &Catalog::with(&[("v1", 1)]));
    late.settle(START);
    assert_eq!(weights(&late), [("catalog/v1", 10_000)]);
}

#[test]
fn reconnected_client_keeps_its_view_during_warmup() {
    let warmup_until = Duration::from_secs(10);
    let before = Catalog::with(&[("v1", 2), ("v2", 1)]);
    let after = Catalog::with(&[("v2", 1)]);
    for client_kind in CLIENT_KINDS {
        let mut caller = synced_client(client_kind, &before);
        caller.reconnect(Stream::new(warmup_until));
        while caller.send(START) {}
        publish(&mut caller, START, &after);
        caller.settle(START);
        assert_eq!(weights(&caller), [("catalog/v1", 10_000)]);
        assert_eq!(caller.stream.next_deadline(START), Some(warmup_until));
        while caller.respond(warmup_until) {}
        while caller.receive() {
            assert!(!caller.route.is_empty(), "{client_kind:?}");
        }
        caller.settle(warmup_until);
        assert_eq!(
            weights(&caller),
            [("catalog/v2", 10_000)],
            "{client_kind:?}"
        );

        let mut new_caller = Caller::new(client_kind);
        new_caller.stream = Stream::new(warmup_until);
        while new_caller.send(START) {}
        publish(&mut new_caller, START, &after);
        new_caller.settle(START);
        assert_eq!(
            weights(&new_caller),
            [("catalog/v2", 10_000)],
            "{client_kind:?}"
        );
    }
}

/// A catalog change or a connection event.
#[derive(Clone, Debug)]
enum Step {
    Weigh(u32, usize, usize),
    Register(usize),
    Deregister(usize),
    Drain(usize),
    Send,
    Respond,
    Receive,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        1 => (1..10_000_u32, 0..4_usize, 0..4_usize).prop_map(|(w, a, b)| Step::Weigh(w, a, b)),
        1 => (0..4_usize).prop_map(Step::Register),
        1 => (0..8_usize).prop_map(Step::Deregister),
        1 => (0..8_usize).prop_map(Step::Drain),
        4 => Just(Step::Send),
        4 => Just(Step::Respond),
        4 => Just(Step::Receive),
    ];
    vec(step, 1..200)
}

/// A catalog that evolves through randomly generated steps.
struct Scenario {
    catalog: Catalog,
    instances: Vec<(String, String)>,
    number: u16,
}

impl Scenario {
    fn new() -> Scenario {
        let mut scenario = Scenario {
            catalog: Catalog::default(),
            instances: Vec::new(),
            number: 0,
        };
        scenario.register(0);
        scenario
    }

    fn register(&mut self, group: usize) {
        self.number += 1;
        let (group, id) = (format!("v{group}"), format!("i{}", self.number));
        let address = format!("127.0.0.1:{}", 4_000 + self.number);
        match self.number % 3 {
            0 => (self.catalog).register_with_tls(&group, &id, &address, 100),
            _ => drop((self.catalog).register(&group, &id, &address, "z1", 100)),
        }
        self.instances.push((group, id));
    }

    /// Applies a step and returns whether it changed the catalog.
    fn apply(&mut self, step: &Step) -> bool {
        match step {
            Step::Weigh(weight, one, other) => {
                let view = self.catalog.view();
                let group = |at: usize| view.groups[at % view.groups.len()].0.to_string();
                let (one, other) = (group(*one), group(*other));
                if one == other {
                    self.catalog.set_weights(&[(&one, 10_000)])
                } else {
                    let weights = [(one.as_str(), *weight), (&other, 10_000 - weight)];
                    self.catalog.set_weights(&weights);
                }
            }
            Step::Register(group) => self.register(*group),
            Step::Deregister(at) if *at < self.instances.len() && self.instances.len() > 1 => {
                let (_, id) = self.instances.remove(*at);
                self.catalog.deregister(&id);
            }
            Step::Drain(at) if *at < self.instances.len() => {
                let (_, id) = &self.instances[*at];
                self.catalog.declare(id, DeclaredStatus::Draining);
            }
            _ => return false,
        }
        true
    }
}

proptest! {
    #[test]
    fn route_never_names_a_missing_or_empty_cluster(
        steps in steps(),
        client_kind in proptest::sample::select(&CLIENT_KINDS),
        breaks_at in 0..400_usize,
    ) {
        let mut scenario = Scenario::new();
        let mut caller = synced_client(client_kind, &scenario.catalog);
        prop_assert!(!caller.route.is_empty());
        let mut is_first_stream = true;
        for (at, step) in steps.iter().enumerate() {
            // Only reconnect while the service has usable instances, because a new stream can't
            // know the old one's retained endpoints.
            if is_first_stream && at >= breaks_at && snapshot(&scenario.catalog).is_callable {
                is_first_stream = false;
                caller.reconnect(Stream::default());
                while caller.send(START) {}
                publish(&mut caller, START, &scenario.catalog);
            }
            if scenario.apply(step) {
                publish(&mut caller, START, &scenario.catalog);
            }
            match step {
                Step::Send => caller.send(START),
                Step::Respond => caller.respond(START),
                Step::Receive => caller.receive(),
                _ => false,
            };
            prop_assert!(caller.can_call(), "{:?} {:?}", caller.route, caller.clusters);
            prop_assert!(!(is_first_stream && caller.has_failed_requests));
        }
        caller.settle(START);
        prop_assert!(caller.can_call());
        let latest = snapshot(&scenario.catalog);
        if latest.is_callable {
            let last_sent: Vec<(String, u32)> = caller.route.clone().into_iter().collect();
            prop_assert_eq!(last_sent, latest.routing.weights.clone());
            prop_assert_eq!(caller.acked_revision, latest.revision);
        }
    }

    #[test]
    fn arbitrary_requests_are_handled_or_rejected(
        requests in vec((request(), corruption()), 0..60),
        update_mask in any::<u64>(),
    ) {
        let catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        let latest = Arc::new(snapshot(&catalog));
        let mut stream = Stream::default();
        for (at, (request, corruption)) in requests.into_iter().enumerate() {
            let now = Duration::from_secs(at as u64);
            let Some(request) = corrupt(&request, &corruption) else {
                break;
            };
            if stream.handle_request(now, request).is_err() {
                break;
            }
            if update_mask >> (at % 64) & 1 == 1 {
                stream.update_service(now, &Catalog::name(), Some(Arc::clone(&latest)));
            }
            // At most one response per type is unacknowledged.
            for _ in Type::ALL {
                stream.next_response(now);
            }
            prop_assert_eq!(stream.next_response(now), None);
        }
    }
}

/// Generates random byte mutations for a request.
fn corruption() -> impl Strategy<Value = Vec<(Index, u8)>> {
    prop_oneof![3 => Just(Vec::new()), 1 => vec(any::<(Index, u8)>(), 1..4)]
}

/// Applies mutations to a request, returning `None` if the result no longer decodes.
fn corrupt(request: &DiscoveryRequest, corruption: &[(Index, u8)]) -> Option<DiscoveryRequest> {
    let mut bytes = request.encode_to_vec();
    for (at, byte) in corruption {
        let at = at.index(bytes.len());
        bytes[at] = *byte;
    }
    DiscoveryRequest::decode(bytes.as_slice()).ok()
}

fn request() -> impl Strategy<Value = DiscoveryRequest> {
    let name = prop_oneof![
        Just("catalog".to_owned()),
        Just("catalog/v1".to_owned()),
        Just("trimtab:edge".to_owned()),
        Just("*".to_owned()),
        any::<String>(),
    ];
    let url = prop_oneof![
        9 => (0..4_usize).prop_map(|at| Type::ALL[at].url().to_owned()),
        1 => any::<String>(),
    ];
    let nonce = prop_oneof![
        (0..5_u8).prop_map(|number| number.to_string()),
        any::<String>()
    ];
    let error = prop_oneof![3 => Just(None), 1 => any::<String>().prop_map(Some)];
    (vec(name, 0..4), url, nonce, error, any::<String>()).prop_map(
        |(resource_names, type_url, response_nonce, error, version_info)| DiscoveryRequest {
            version_info,
            node: Some(Node::default()),
            resource_names,
            type_url,
            response_nonce,
            error_detail: error.map(|message| Status { code: 3, message }),
        },
    )
}
