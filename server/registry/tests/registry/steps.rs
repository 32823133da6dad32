//! Random commands for property tests.

use std::num::NonZeroU32;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use trimtab_registry::command::{
    Adjustment, Change, Command, ExpireLeases, Expiry, RollbackTarget, Share, StartRollout, Target,
    Teardown, TeardownTarget,
};
use trimtab_registry::instance::{DeclaredStatus, InstanceSpec, LeaseKey, Status};
use trimtab_registry::name::Address;
use trimtab_registry::policy::{Count, RoutePolicy};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Action, Move, Plan};
use trimtab_registry::route::{BasisPoints, WHOLE, Weights};
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::rollout::{move_request, start_request, update_request};
use crate::rules::set_rules;
use crate::sources::{allow, pod, remove_source, set};
use crate::world::*;
pub(crate) const SERVICES: [&str; 2] = ["s0", "s1"];
pub(crate) const GROUPS: [&str; 3] = ["g0", "g1", "g2"];
/// The first three instances exist from the start, one in each group.
const INSTANCES: [&str; 5] = ["g0-0", "g1-0", "g2-0", "i3", "i4"];

/// The first identity is also the author of the revocations.
const IDENTITIES: [&str; 2] = ["spiffe://trimtab/operator/ann", "dns:cart.corp"];

const SOURCES: [&str; 2] = ["a", "b"];

const ADDRESSES: [&str; 3] = ["10.0.0.1:80", "10.0.0.1:81", "web.test:80"];

/// A command template. [`Step::command`] fills in leases and revisions from the current registry.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Register {
        service_name: &'static str,
        group: &'static str,
        id: &'static str,
        address: &'static str,
        process_id: u32,
        capacity: u32,
        status: DeclaredStatus,
    },
    SetStatus(LeaseRef, DeclaredStatus),
    Deregister(LeaseRef),
    ExpireLeases {
        term: u64,
        suspect: Vec<LeaseRef>,
        revive: Vec<LeaseRef>,
        expire: Vec<LeaseRef>,
    },
    Shift {
        targets: Vec<(&'static str, Target, Option<bool>, Option<RoutePolicy>)>,
        change: Change,
    },
    Rollback {
        service_name: Vec<&'static str>,
        undo: UndoSpec,
        change: Change,
    },
    Rules(&'static str, Vec<&'static str>, Change),
    Teardown(&'static str, &'static str, Change),
    Adjust(&'static str, &'static str, Adjustment),
    StartRollout(Vec<&'static str>, &'static str, bool, Change),
    Bake(&'static str, &'static str, bool),
    TeardownReplacedBy(&'static str, &'static str, Change),
    UpdateRollout(&'static str, Action, Change),
    MoveRollout(&'static str, Move),
    Revoke(&'static str, bool),
    /// The source, the service, and each instance's `(id, group, status)`.
    Sync(
        &'static str,
        &'static str,
        Vec<(&'static str, &'static str, Status)>,
    ),
    Allow(&'static str, &'static str, bool, Change),
    RemoveSource(&'static str, Change),
}

/// The target of a rollback.
#[derive(Clone, Debug)]
pub(crate) enum UndoSpec {
    Group(Option<&'static str>),
    /// Undoes everything after the nth history entry, where 0 is the newest.
    After(usize),
}

/// Refers to an instance's current lease, unless `wrong_lease` overrides it.
#[derive(Clone, Debug)]
pub(crate) struct LeaseRef {
    service_name: &'static str,
    id: &'static str,
    wrong_lease: Option<u64>,
}

fn refs() -> impl Strategy<Value = LeaseRef> {
    let wrong_lease = prop_oneof![4 => Just(None), 1 => (0..30u64).prop_map(Some)];
    (select(&SERVICES), select(&INSTANCES), wrong_lease).prop_map(
        |(service_name, id, wrong_lease)| LeaseRef {
            service_name,
            id,
            wrong_lease,
        },
    )
}

fn statuses() -> impl Strategy<Value = DeclaredStatus> {
    prop_oneof![
        8 => Just(DeclaredStatus::Ready),
        1 => Just(DeclaredStatus::Starting),
        1 => Just(DeclaredStatus::Draining),
    ]
}

fn changes() -> impl Strategy<Value = Change> {
    let ids = prop_oneof![8 => Just(""), 1 => Just("one"), 1 => Just("two")];
    (prop::bool::weighted(0.3), any::<bool>(), ids).prop_map(|(force, redeploy, id)| Change {
        force,
        redeploy,
        ..named(id)
    })
}

pub(crate) fn any_weights() -> impl Strategy<Value = Weights> {
    let cuts = vec(1..WHOLE, 0..3);
    (cuts, any::<proptest::sample::Index>()).prop_map(|(mut cuts, first)| {
        cuts.extend([0, WHOLE]);
        cuts.sort_unstable();
        cuts.dedup();
        let first = first.index(GROUPS.len());
        let parts = cuts.windows(2).enumerate();
        let pairs =
            parts.map(|(i, cut)| (group(GROUPS[(first + i) % GROUPS.len()]), cut[1] - cut[0]));
        Weights::new(pairs).unwrap()
    })
}

fn shares() -> impl Strategy<Value = Share> {
    let exact = (1..=WHOLE).prop_map(|share| Share::BasisPoints(BasisPoints::new(share).unwrap()));
    prop_oneof![Just(Share::Even), exact]
}

pub(crate) fn targets() -> impl Strategy<Value = Target> {
    prop_oneof![
        any_weights().prop_map(Target::Weights),
        select(&GROUPS).prop_map(switch),
        (select(&GROUPS), shares()).prop_map(|(name, share)| {
            Target::Canary {
                group: group(name),
                share,
            }
        }),
        Just(Target::Keep),
    ]
}

pub(crate) fn policies() -> impl Strategy<Value = RoutePolicy> + Clone {
    prop_oneof![
        Just(RoutePolicy::default()),
        Just(full_policy()),
        (0..=10_000u32).prop_map(|size| RoutePolicy {
            subset_size: Count::new("subset_size", size).unwrap(),
            ..RoutePolicy::default()
        }),
    ]
}

/// Generates service lists, which are occasionally empty or contain a duplicate.
fn services() -> impl Strategy<Value = Vec<&'static str>> {
    prop_oneof![
        8 => proptest::sample::subsequence(&SERVICES, 1..=SERVICES.len()),
        1 => vec(select(&SERVICES), 0..3),
    ]
}

pub(crate) fn steps() -> impl Strategy<Value = Step> {
    let register = (
        select(&SERVICES),
        select(&GROUPS),
        select(&INSTANCES),
        (select(&ADDRESSES), 0..4u32),
        select(&[1u32, 50, 100, 10_000][..]),
        statuses(),
    )
        .prop_map(
            |(service_name, group, id, (address, process_id), capacity, status)| Step::Register {
                service_name,
                group,
                id,
                address,
                process_id,
                capacity,
                status,
            },
        );
    let expire_leases = (
        select(&[TERM, TERM, TERM, TERM - 1][..]),
        vec(refs(), 0..4),
        vec(refs(), 0..3),
        vec(refs(), 0..4),
    )
        .prop_map(|(term, suspect, revive, expire)| Step::ExpireLeases {
            term,
            suspect,
            revive,
            expire,
        });
    let maybe = prop_oneof![6 => Just(None), 1 => any::<bool>().prop_map(Some)];
    let policy = prop_oneof![3 => Just(None), 1 => policies().prop_map(Some)];
    let one = move |service_name| (Just(service_name), targets(), maybe.clone(), policy.clone());
    let each = services()
        .prop_flat_map(move |service_name| service_name.into_iter().map(&one).collect::<Vec<_>>());
    let shift = (each, changes()).prop_map(|(targets, change)| Step::Shift { targets, change });
    let undo = prop_oneof![
        2 => Just(UndoSpec::Group(None)),
        1 => select(&GROUPS).prop_map(|name| UndoSpec::Group(Some(name))),
        1 => (0..6usize).prop_map(UndoSpec::After),
    ];
    let rollback =
        (services(), undo, changes()).prop_map(|(service_name, undo, change)| Step::Rollback {
            service_name,
            undo,
            change,
        });
    let adjustment = prop_oneof![
        Just(Adjustment::Drain(None)),
        Just(Adjustment::DrainProcess(7)),
        Just(Adjustment::Drain(Some(Duration::from_secs(1)))),
        Just(Adjustment::Undrain),
    ];
    prop_oneof![
        6 => register,
        2 => (refs(), statuses()).prop_map(|(lease, status)| Step::SetStatus(lease, status)),
        1 => refs().prop_map(Step::Deregister),
        3 => expire_leases,
        5 => shift,
        3 => rollback,
        3 => (select(&SERVICES), proptest::sample::subsequence(&GROUPS, 0..=2), changes())
            .prop_map(|(service_name, groups, change)| Step::Rules(service_name, groups, change)),
        5 => rollout_steps(),
        5 => source_steps(),
        1 => (select(&SERVICES), select(&GROUPS), changes())
            .prop_map(|(service_name, name, change)| Step::Teardown(service_name, name, change)),
        1 => (select(&SERVICES), select(&INSTANCES), adjustment)
            .prop_map(|(service_name, id, adjustment)| Step::Adjust(service_name, id, adjustment)),
        1 => (select(&IDENTITIES), any::<bool>())
            .prop_map(|(identity, restore)| Step::Revoke(identity, restore)),
    ]
}

fn source_steps() -> impl Strategy<Value = Step> {
    let statuses = [
        Status::Starting,
        Status::Ready,
        Status::Suspect,
        Status::Draining,
    ];
    let pods = (
        proptest::sample::subsequence(&["i4", "p0", "p1"], 0..=3),
        vec((select(&GROUPS), select(statuses.to_vec())), 3),
    );
    let pods = pods.prop_map(|(ids, rest)| {
        let pods = ids.into_iter().zip(rest);
        pods.map(|(id, (group, status))| (id, group, status))
            .collect::<Vec<_>>()
    });
    let denies = proptest::bool::weighted(0.2);
    prop_oneof![
        6 => (select(&SOURCES), select(&SERVICES), pods)
            .prop_map(|(source, service_name, pods)| Step::Sync(source, service_name, pods)),
        4 => (select(&SOURCES), select(&SERVICES), denies, changes())
            .prop_map(|(source, service_name, deny, change)| Step::Allow(source, service_name, deny, change)),
        1 => (select(&SOURCES), changes())
            .prop_map(|(source, change)| Step::RemoveSource(source, change)),
    ]
}

fn rollout_steps() -> impl Strategy<Value = Step> {
    let actions = vec![
        Action::Pause,
        Action::Resume,
        Action::Promote,
        Action::PromoteAll,
        Action::Abort,
    ];
    let moves = vec![
        Move::Stay,
        Move::Hold,
        Move::Continue,
        Move::Pause,
        Move::Advance,
        Move::Advance,
        Move::RollBack,
        Move::EndTeardown,
        Move::StepBack,
        Move::TryRollBack,
        Move::Finalize,
        Move::Return,
        Move::Warn,
    ];
    prop_oneof![
        (services(), select(&GROUPS), any::<bool>(), changes()).prop_map(
            |(service_name, name, restart, change)| Step::StartRollout(
                service_name,
                name,
                restart,
                change
            )
        ),
        (select(&SERVICES), select(&GROUPS), any::<bool>())
            .prop_map(|(service_name, name, restart)| Step::Bake(service_name, name, restart)),
        (select(&SERVICES), select(&GROUPS), changes()).prop_map(|(service_name, name, change)| {
            Step::TeardownReplacedBy(service_name, name, change)
        }),
        (select(&SERVICES), select(actions), changes()).prop_map(
            |(service_name, action, change)| Step::UpdateRollout(service_name, action, change)
        ),
        (select(&SERVICES), select(moves))
            .prop_map(|(service_name, to)| Step::MoveRollout(service_name, to)),
    ]
}

impl LeaseRef {
    fn key(&self, registry: &Registry) -> LeaseKey {
        let present = registry
            .service(&service(self.service_name))
            .and_then(|found| found.instance(&instance(self.id)))
            .map(|found| found.lease);
        LeaseKey {
            service: service(self.service_name),
            instance: instance(self.id),
            lease: self
                .wrong_lease
                .map(Revision)
                .or(present)
                .unwrap_or_default(),
        }
    }

    fn expiry(&self, registry: &Registry) -> Expiry {
        let key = self.key(registry);
        let since = registry
            .service(&key.service)
            .and_then(|found| found.instance(&key.instance))
            .and_then(|found| found.suspect_since());
        Expiry {
            suspect_since: since.unwrap_or_default(),
            key,
        }
    }
}

impl Step {
    pub(crate) fn command(&self, registry: &Registry) -> Command {
        match self.clone() {
            Step::Register {
                service_name,
                group,
                id,
                address,
                process_id,
                capacity: new,
                status,
            } => {
                let sent = InstanceSpec {
                    address: Address::parse(address).unwrap(),
                    process_id: NonZeroU32::new(process_id),
                    capacity: capacity(new),
                    status,
                    ..spec(group, id)
                };
                register_spec(service_name, sent)
            }
            Step::SetStatus(lease, status) => set_status(lease.key(registry), status),
            Step::Deregister(lease) => deregister(lease.key(registry)),
            Step::ExpireLeases {
                term,
                suspect,
                revive,
                expire,
            } => Command::ExpireLeases(ExpireLeases {
                at: Timestamp::UNIX_EPOCH,
                term,
                suspect: suspect.iter().map(|lease| lease.key(registry)).collect(),
                revive: revive.iter().map(|lease| lease.key(registry)).collect(),
                expire: expire.iter().map(|lease| lease.expiry(registry)).collect(),
            }),
            Step::Shift { targets, change } => {
                let shifts = targets
                    .into_iter()
                    .map(|(service_name, target, expected, policy)| {
                        let mut request = to(service_name, target);
                        let route = registry.service(&service(service_name));
                        let route = route.map_or(Revision(1), |found| found.route_revision());
                        request.expected =
                            expected.map(|right| Revision(route.0 + u64::from(!right)));
                        request.policy = policy;
                        request
                    });
                shift(shifts.collect(), change)
            }
            Step::Rollback {
                service_name,
                undo,
                change,
            } => {
                let targets = service_name.into_iter().map(|service_name| {
                    let found = registry.service(&service(service_name));
                    let nth = |n| found?.history().nth(n).map(|change| change.revision);
                    RollbackTarget {
                        service: service(service_name),
                        undo: match undo {
                            UndoSpec::Group(name) => Undo::Group(name.map(group)),
                            UndoSpec::After(n) => Undo::Since(nth(n).unwrap_or(Revision(9_999))),
                        },
                        expected: None,
                    }
                });
                let targets = targets.collect();
                Command::Rollback(trimtab_registry::command::Rollback { targets, change })
            }
            Step::Rules(service_name, groups, change) => set_rules(service_name, &groups, change),
            Step::Teardown(service_name, name, change) => teardown(service_name, name, change),
            Step::Adjust(service_name, id, adjustment) => adjust(service_name, id, adjustment),
            Step::StartRollout(service_name, name, restart, change) => {
                let canaries: Vec<_> = service_name
                    .into_iter()
                    .map(|service_name| (service_name, name))
                    .collect();
                let plan = Plan {
                    teardown_after_seconds: Some(1),
                    ..Plan::default()
                };
                Command::StartRollout(StartRollout {
                    plan,
                    restart,
                    change,
                    ..start_request(&canaries)
                })
            }
            Step::Bake(service_name, name, restart) => Command::StartRollout(StartRollout {
                plan: Plan {
                    is_bake: true,
                    ..Plan::default()
                },
                restart,
                ..start_request(&[(service_name, name)])
            }),
            Step::TeardownReplacedBy(service_name, name, change) => Command::Teardown(Teardown {
                service: service(service_name),
                target: TeardownTarget::ReplacedBy(group(name)),
                end_streams_after: Duration::ZERO,
                expected: None,
                change,
            }),
            Step::UpdateRollout(service_name, action, change) => {
                Command::UpdateRollout(update_request(service_name, action, change))
            }
            Step::MoveRollout(service_name, to) => {
                Command::MoveRollout(move_request(registry, service_name, to))
            }
            Step::Revoke(identity, restore) => revoke(identity, restore),
            Step::Sync(source, service_name, pods) => {
                let pods = pods
                    .into_iter()
                    .map(|(id, group, status)| pod(group, id, status));
                let mut parts = registry.plan_sync(set(source, service_name, pods.collect()));
                Command::SyncInstances(parts.remove(0))
            }
            Step::Allow(source, service_name, deny, change) => {
                allow(service_name, &format!("{source}/shop"), deny, change)
            }
            Step::RemoveSource(source, change) => remove_source(source, change),
        }
    }
}

/// Returns a registry with one instance in every group of every service.
pub(crate) fn populated() -> World {
    let mut world = World::default();
    for service_name in SERVICES {
        for name in GROUPS {
            world.add_instances(service_name, name, 1);
        }
    }
    world
}
