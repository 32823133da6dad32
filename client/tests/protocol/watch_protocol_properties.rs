//! Fuzzes the watch protocol with random and invalid registry responses.
//!
//! The caller must never panic, queue messages without bound or move to an older revision.

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use prost::Message;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use trimtab_proto::v1 as wire;
use trimtab_tests::simulated_caller::{
    Attempts, Caller, ConnectionCommand, ConnectionState, Outcome,
};
use wire::watch_response::Kind;

const SERVICE: &str = "catalog";

/// Upper bound on queued messages: four for each of 1,024 services, plus a margin.
const WAITING_MAX: usize = 4_200;

fn number() -> impl Strategy<Value = u32> {
    prop_oneof![
        select(vec![0, 1, 100, 5_000, 9_999, 10_000, 10_001, u32::MAX]),
        any::<u32>()
    ]
}

fn revision() -> impl Strategy<Value = u64> {
    prop_oneof![
        0..50_u64,
        select(vec![u64::MAX, u64::MAX - 1, 1 << 63]),
        any::<u64>()
    ]
}

fn name() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => select(vec!["v1", "v2", "v3"]).prop_map(str::to_owned),
        1 => select(vec!["", "..", "\0", "v1\n", "ÄÖ", "a/b"]).prop_map(str::to_owned),
    ]
}

fn duration() -> impl Strategy<Value = Option<prost_types::Duration>> {
    let strange = (any::<i64>(), any::<i32>());
    let odd = select(vec![
        (0, 0),
        (1, -1),
        (-1, 1),
        (i64::MAX, i32::MAX),
        (i64::MIN, i32::MIN),
    ]);
    let either = prop_oneof![strange, odd, (0..100_i64, 0..1_000_000_000_i32)];
    let some = either.prop_map(|(seconds, nanos)| prost_types::Duration { seconds, nanos });
    prop::option::of(some)
}

prop_compose! {
    fn policy()(
        flags in any::<(bool, bool, bool)>(),
        balancing in -2..9_i32,
        numbers in (number(), number(), number()),
        times in (duration(), duration()),
    ) -> wire::RoutePolicy {
        wire::RoutePolicy {
            fallback: i32::from(flags.0),
            balancing,
            prefer_zone: flags.1,
            subset_size: numbers.0,
            slow_start: times.0,
            outliers: Some(wire::OutlierPolicy {
                disabled: flags.2,
                consecutive_failures: numbers.1,
                max_ejected_percent: numbers.2,
                base_ejection: times.1,
            }),
        }
    }
}

prop_compose! {
    fn instance()(
        id in 0..12_u32,
        group in name(),
        address in prop_oneof![
            4 => (1..20_u32).prop_map(|port| format!("127.0.0.1:{port}")),
            1 => select(vec!["", ":", "no port", "127.0.0.1:99999", "[::1", "\u{0}"]).prop_map(str::to_owned),
        ],
        zone in name(),
        capacity in number(),
        status in -2..8_i32,
    ) -> wire::Instance {
        wire::Instance {
            id: format!("i{id}"),
            group,
            address,
            zone,
            capacity,
            metadata: Default::default(),
            status,
            tls_identity: String::new(),
        }
    }
}

prop_compose! {
    fn view()(
        revision in revision(),
        weights in prop::collection::vec((name(), number()), 0..6),
        policy in prop::option::of(policy()),
        groups in prop::collection::vec((name(), -2..8_i32), 0..6),
        instances in prop::collection::vec(instance(), 0..16),
    ) -> wire::View {
        let weights = weights.into_iter();
        let groups = groups.into_iter();
        wire::View {
            service: SERVICE.to_owned(),
            revision,
            route: Some(wire::Route {
                weights: weights
                    .map(|(group, basis_points)| wire::GroupWeight { group, basis_points })
                    .collect(),
                policy,
                ..wire::Route::default()
            }),
            route_revision: revision,
            groups: groups.map(|(name, state)| wire::Group { name, state }).collect(),
            instances,
            ..wire::View::default()
        }
    }
}

fn update() -> impl Strategy<Value = wire::ViewUpdate> {
    let whole = view().prop_map(|view| {
        let bytes = view.encode_to_vec();
        wire::ViewUpdate {
            service: SERVICE.to_owned(),
            revision: view.revision,
            checksum: trimtab_proto::checksum(&bytes),
            view: bytes.into(),
        }
    });
    let nonsense = (
        revision(),
        prop::collection::vec(any::<u8>(), 0..60),
        any::<bool>(),
    )
        .prop_map(|(revision, bytes, fits)| wire::ViewUpdate {
            service: SERVICE.to_owned(),
            revision,
            checksum: trimtab_proto::checksum(&bytes) ^ u64::from(!fits),
            view: bytes.into(),
        });
    prop_oneof![5 => whole, 1 => nonsense]
}

fn response() -> impl Strategy<Value = wire::WatchResponse> {
    let service = || prop_oneof![4 => Just(SERVICE.to_owned()), 1 => name()];
    let kind = prop_oneof![
        6 => update().prop_map(Kind::View),
        1 => (service(), revision())
            .prop_map(|(service, revision)| Kind::Absent(wire::Absent { service, revision })),
        1 => (service(), revision())
            .prop_map(|(service, revision)| Kind::Unchanged(wire::Unchanged { service, revision })),
        1 => (duration(), any::<u64>(), duration(), any::<u64>()).prop_map(|(report_interval, cluster_id, warmup_remaining, restored_from)| {
            Kind::Welcome(wire::Welcome { replica_id: 1, report_interval, cluster_id, warmup_remaining, restored_from, is_current: false })
        }),
        1 => duration().prop_map(|reconnect_within| Kind::GoingAway(wire::GoingAway { reconnect_within })),
    ];
    let message =
        (prop::option::weighted(0.95, kind), any::<bool>()).prop_map(|(kind, possibly_stale)| {
            wire::WatchResponse {
                kind,
                possibly_stale,
            }
        });
    let bytes = prop::collection::vec(any::<u8>(), 0..40);
    let garbled = bytes.prop_filter_map("no message", |bytes| {
        wire::WatchResponse::decode(&*bytes).ok()
    });
    prop_oneof![20 => message, 1 => garbled]
}

/// Drives a simulated caller as the real client would, connecting, sending requests and reporting
/// load after each response.
struct Harness {
    caller: Caller,
    rng: SmallRng,
    now: Duration,
    open_for: Duration,
    revision: u64,
    may_move: bool,
    addresses: Vec<String>,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let mut caller = Caller::new("victim", "a", &[SERVICE], 3).unwrap();
        caller.open(Duration::ZERO);
        Self {
            caller,
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            open_for: Duration::ZERO,
            revision: 0,
            may_move: false,
            addresses: Vec::new(),
        }
    }

    fn receive(&mut self, response: wire::WatchResponse, step: Duration) {
        self.now += step;
        self.open_for += step;
        if matches!(response.kind, Some(Kind::Welcome(_))) {
            // A `Welcome` may switch the caller to another cluster, with lower revisions.
            self.may_move = true;
        }
        let received = self
            .caller
            .on_response(self.open_for, response, &mut self.rng);
        if let Err(wait) = received {
            assert!(wait <= Duration::from_secs(10), "waits {wait:?}");
            self.caller.open(self.now);
            self.open_for = Duration::ZERO;
        }
        let commands = self.caller.apply_view(SERVICE, self.now, &mut self.rng);
        self.execute(commands);
        let rng = &mut self.rng;
        let (commands, _) = self.caller.tick(SERVICE, self.now, true, rng);
        self.execute(commands);
        let used = self.caller.used(SERVICE);
        let moved = used < self.revision && std::mem::take(&mut self.may_move);
        assert!(moved || used >= self.revision, "decreased to {used}");
        self.revision = used;
        self.caller.acknowledge(SERVICE, used);
        self.call();
        self.caller.report_load(self.now);
    }

    fn execute(&mut self, commands: Vec<ConnectionCommand>) {
        for wish in commands {
            match wish {
                ConnectionCommand::Open(address) => self.addresses.push(address.to_string()),
                ConnectionCommand::Close(address) => {
                    self.addresses.retain(|open| **open != *address)
                }
                ConnectionCommand::Retry(_) => {}
            }
        }
        for (at, address) in self.addresses.iter().enumerate() {
            let state = if at % 3 == 2 {
                ConnectionState::Disconnected
            } else {
                ConnectionState::Connected
            };
            self.caller.set_connection(SERVICE, address, state);
        }
    }

    fn call(&mut self) {
        let mut turn = Attempts::default();
        for attempt in 0..4 {
            let rng = &mut self.rng;
            let Some(picked) = self.caller.pick(SERVICE, &mut turn, self.now, rng) else {
                return;
            };
            assert_eq!(picked.revision(), self.revision);
            let outcome = if attempt < 2 {
                Outcome::Failure
            } else {
                Outcome::Success
            };
            let (turn, now) = (&mut turn, self.now);
            self.caller.end_request(picked, outcome, turn, now);
        }
    }

    fn requests(&mut self) -> usize {
        std::iter::from_fn(|| self.caller.next_request()).count()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_messages_neither_crash_a_caller_nor_lower_its_revision(
        seed in any::<u64>(),
        answers in prop::collection::vec((response(), 0..90_000_u64), 1..40),
        sends in any::<bool>(),
    ) {
        let mut harness = Harness::new(seed);
        for (response, milliseconds) in answers {
            harness.receive(response, Duration::from_millis(milliseconds));
            if sends {
                harness.requests();
            }
        }
        prop_assert!(harness.requests() <= WAITING_MAX);
    }
}

/// The replica keeps provoking replies from the caller without ever reading them.
#[test]
fn send_queue_stays_bounded_when_the_replica_stops_reading() {
    let unchanged = Kind::Unchanged(wire::Unchanged {
        service: SERVICE.to_owned(),
        revision: 1,
    });
    let damaged = Kind::View(wire::ViewUpdate {
        service: SERVICE.to_owned(),
        revision: 2,
        ..wire::ViewUpdate::default()
    });
    for provocation in [unchanged, damaged] {
        let mut harness = Harness::new(1);
        for _ in 0..50_000 {
            let response = wire::WatchResponse {
                kind: Some(provocation.clone()),
                possibly_stale: false,
            };
            harness.receive(response, Duration::ZERO);
        }
        assert!(harness.requests() <= WAITING_MAX);
    }
}

#[test]
fn same_revision_with_a_different_checksum_replaces_the_view() {
    let mut harness = Harness::new(1);
    for address in 1..5 {
        let view = wire::View {
            service: SERVICE.to_owned(),
            revision: 7,
            instances: vec![wire::Instance {
                id: "a".to_owned(),
                group: "v1".to_owned(),
                address: format!("127.0.0.1:{address}"),
                status: wire::InstanceStatus::Ready.into(),
                ..wire::Instance::default()
            }],
            ..wire::View::default()
        };
        let bytes = view.encode_to_vec();
        let digest = trimtab_proto::digest::view(&view);
        let update = wire::ViewUpdate {
            service: SERVICE.to_owned(),
            revision: 7,
            checksum: trimtab_proto::checksum(&bytes),
            view: bytes.into(),
        };
        let response = wire::WatchResponse {
            kind: Some(Kind::View(update)),
            possibly_stale: false,
        };
        harness.receive(response, Duration::ZERO);
        assert_eq!(harness.caller.received(SERVICE), (7, Some(digest)));
        assert_eq!(harness.addresses, [format!("127.0.0.1:{address}")]);
    }
}
