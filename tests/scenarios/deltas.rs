//! Applying the registry's deltas must produce the same view as a full update.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use proptest::prelude::*;
use trimtab_client_core::watch::backlog::merge_deltas;
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{Hello, Subscribe, WatchRequest, WatchResponse};
use trimtab_registry::command::{
    Change, Command, Deregister, Register, ServiceShift, SetStatus, Shift, Target,
};
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::route::Weights;
use trimtab_registry::state::Registry;
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::api::grpc::watch_protocol::{ReplicaInfo, WatchStream};
use trimtab_server::auth::client_connection::ClientConnection;
use trimtab_server::callers::views::encode::encode_view;
use trimtab_server::callers::views::store::Views;

/// A change to the service, or a read by the caller.
#[derive(Clone, Debug)]
enum Step {
    Register {
        id: u8,
        group: u8,
        zone: u8,
    },
    Status {
        id: u8,
        status: u8,
    },
    Leave {
        id: u8,
    },
    Weights {
        first: u32,
    },
    /// The caller reads all updates.
    ReadUpdates,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0..30u8, 0..3u8, 0..2u8).prop_map(|(id, group, zone)| Step::Register { id, group, zone }),
        (0..30u8, 0..3u8).prop_map(|(id, status)| Step::Status { id, status }),
        (0..30u8).prop_map(|id| Step::Leave { id }),
        (1..10_000u32).prop_map(|first| Step::Weights { first }),
        Just(Step::ReadUpdates),
    ]
}

fn service() -> ServiceName {
    ServiceName::parse("catalog").expect("valid")
}

fn group(number: u8) -> GroupName {
    GroupName::parse(&format!("v{number}")).expect("valid")
}

fn instance(number: u8) -> InstanceId {
    InstanceId::parse(&format!("i{number}")).expect("valid")
}

fn apply(held: Option<ReceivedView>, response: WatchResponse) -> Option<ReceivedView> {
    match response.kind.expect("a kind") {
        ResponseKind::View(update) => Some(ReceivedView::decode(&update).expect("a valid view")),
        ResponseKind::Delta(delta) => {
            let held = held.expect("a view must come before a delta");
            Some(held.apply(&delta).expect("the delta applies to the view"))
        }
        ResponseKind::Absent(_) => None,
        other => panic!("unexpected {other:?}"),
    }
}

/// A registry, its views, and a caller that accepts deltas.
struct Fixture {
    registry: Registry,
    leases: BTreeMap<u8, u64>,
    views: Arc<Views>,
    watching: WatchStream,
    held: Option<ReceivedView>,
    deltas: usize,
    /// Every response so far, used to simulate a slow caller that merges queued deltas.
    backlog: Vec<WatchResponse>,
}

impl Fixture {
    fn new() -> Fixture {
        let views = Views::new();
        let client = Arc::new(ClientConnection::plaintext(([127, 0, 0, 1], 1).into()));
        let replica = ReplicaInfo::default();
        let mut watching = WatchStream::new(
            replica,
            client,
            Arc::clone(&views),
            Arc::default(),
            Arc::default(),
        );
        let hello = Hello {
            caller_id: "w1".to_owned(),
            ..Hello::default()
        };
        let subscribe = Subscribe {
            service: "catalog".to_owned(),
            accepts_deltas: true,
            ..Subscribe::default()
        };
        for kind in [RequestKind::Hello(hello), RequestKind::Subscribe(subscribe)] {
            let request = WatchRequest { kind: Some(kind) };
            watching
                .handle_request(std::time::Duration::ZERO, request)
                .expect("the request is valid");
        }
        Fixture {
            registry: Registry::new(),
            leases: BTreeMap::new(),
            views,
            watching,
            held: None,
            deltas: 0,
            backlog: Vec::new(),
        }
    }

    fn apply_step(&mut self, step: Step) {
        let command = match step {
            Step::ReadUpdates => return self.read_updates(),
            Step::Register {
                id,
                group: to,
                zone,
            } => Command::Register(Register {
                service: service(),
                instance: InstanceSpec {
                    id: instance(id),
                    group: group(to),
                    address: Address::parse(&format!("127.0.1.{id}:80")).expect("valid"),
                    zone: Zone::parse(&format!("z{zone}")).expect("valid"),
                    capacity: Capacity::default(),
                    metadata: Metadata::default(),
                    status: DeclaredStatus::Ready,
                    process_id: None,
                    first_lease: None,
                    tls_identity: None,
                    may_take_address: true,
                    registered_by: Identity::default(),
                },
                ttl: Ttl::default(),
                at: Timestamp::UNIX_EPOCH,
                known_route: None,
                started: None,
            }),
            Step::Status { id, status } => Command::SetStatus(SetStatus {
                lease: self.lease(id),
                status: match status {
                    0 => DeclaredStatus::Starting,
                    1 => DeclaredStatus::Ready,
                    _ => DeclaredStatus::Draining,
                },
                sequence: 0,
                at: Timestamp::UNIX_EPOCH,
                reason: Reason::default(),
            }),
            Step::Leave { id } => Command::Deregister(Deregister {
                lease: self.lease(id),
                at: Timestamp::UNIX_EPOCH,
                identity: Identity::default(),
                exit_code: None,
            }),
            Step::Weights { first } => Command::Shift(Shift {
                shifts: vec![ServiceShift {
                    service: service(),
                    target: Target::Weights(
                        Weights::new([(group(0), first), (group(1), 10_000 - first)])
                            .expect("valid"),
                    ),
                    expected: None,
                    min_ready: Some(0),
                    policy: None,
                    rules: None,
                }],
                change: Change {
                    force: true,
                    ..Change::default()
                },
            }),
        };
        let index = self.registry.applied().index + 1;
        let applied = self.registry.apply(Position { index, term: 1 }, &command);
        if let Command::Register(register) = &command
            && applied.outcome.is_ok()
        {
            let id = register.instance.id.as_str()[1..]
                .parse()
                .expect("a number");
            self.leases.insert(id, index);
        }
        if !applied.events.is_empty() {
            self.views.publish(&self.registry, [&service()]);
            while self.views.wake_batch() {}
        }
    }

    fn lease(&self, id: u8) -> LeaseKey {
        LeaseKey {
            service: service(),
            instance: instance(id),
            lease: Revision(self.leases.get(&id).copied().unwrap_or_default()),
        }
    }

    /// Applies pending updates and asserts that the result matches a full view.
    fn read_updates(&mut self) {
        let context = Context::from_waker(Waker::noop());
        while let Poll::Ready(news) = self.watching.poll_update(&context) {
            let response = news.decoded(false).expect("decodes");
            self.deltas += usize::from(matches!(response.kind, Some(ResponseKind::Delta(_))));
            self.backlog.push(response.clone());
            self.held = apply(self.held.take(), response);
        }
        let merged = merge_deltas(self.backlog.clone());
        let is_delta =
            |response: &WatchResponse| matches!(response.kind, Some(ResponseKind::Delta(_)));
        assert!(!merged.windows(2).any(|two| two.iter().all(is_delta)));
        assert_eq!(merged.into_iter().fold(None, apply), self.held);
        let view = self.registry.view(&service());
        let whole = view
            .map(|view| ReceivedView::decode(&encode_view(&view).update).expect("a valid view"));
        assert_eq!(self.held, whole);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn deltas_result_in_the_same_view_as_full_updates(
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut fixture = Fixture::new();
        for step in steps {
            fixture.apply_step(step);
        }
        fixture.read_updates();
    }
}

#[test]
fn weight_and_status_deltas_are_small() {
    let mut fixture = Fixture::new();
    for id in 0..30 {
        fixture.apply_step(Step::Register {
            id,
            group: id % 2,
            zone: 0,
        });
    }
    fixture.apply_step(Step::Weights { first: 9_900 });
    fixture.read_updates();
    let context = Context::from_waker(Waker::noop());
    for (step, bytes_max) in [
        (Step::Weights { first: 9_800 }, 70),
        (Step::Status { id: 7, status: 0 }, 50),
    ] {
        let reported = format!("{step:?}");
        fixture.apply_step(step);
        let Poll::Ready(news) = fixture.watching.poll_update(&context) else {
            panic!("no update after {reported}");
        };
        let bytes = news.framed(false).len();
        assert!(bytes <= bytes_max, "{reported} took {bytes} bytes");
    }
}
