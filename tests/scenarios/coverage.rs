//! The traffic shares that the registry computes for xDS and DNS must match the client crate's.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use trimtab_proto::v1::WatchResponse;
use trimtab_proto::v1::watch_response::Kind;
use trimtab_registry::command::{
    Change, Command, ExpireLeases, Register, Rollback, RollbackTarget, ServiceShift, SetStatus,
    Shift, Target, Teardown, TeardownTarget, Undo,
};
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, Metadata, Status, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::revision::Position;
use trimtab_registry::route::{WHOLE, Weights};
use trimtab_registry::state::Registry;
use trimtab_registry::text::{Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;
use trimtab_server::callers::views::encode::encode_view;
use trimtab_server::callers::views::fallback::Coverage;
use trimtab_tests::simulated_caller::{Attempts, Caller, ConnectionState, Outcome};

const SERVICE: &str = "catalog";
const TERM: u64 = 1;
/// Number of requests used to measure the client crate's shares.
const REQUESTS: u32 = 500;
/// Allowed difference in a group's share, equivalent to 6 requests.
const TOLERANCE: f64 = 6.0 / REQUESTS as f64;
/// How many instances must be suspect before the registry presumes they're alive. Mirrors the
/// registry's constant.
const ALIVE_MIN: usize = 3;

/// A randomly generated group.
#[derive(Debug, Clone)]
struct Release {
    /// The weight, relative to the other groups.
    weight: u32,
    had_weight: bool,
    is_rolled_back: bool,
    is_torn_down: bool,
    instances: Vec<(Status, u32)>,
}

fn release() -> impl Strategy<Value = Release> {
    let statuses = [
        Status::Ready,
        Status::Suspect,
        Status::Starting,
        Status::Draining,
    ];
    let instance = (prop::sample::select(statuses.to_vec()), 1_u32..40);
    (0_u32..3, any::<[bool; 3]>(), vec(instance, 1..5)).prop_map(
        |(weight, [had_weight, is_rolled_back, is_torn_down], instances)| Release {
            weight,
            had_weight,
            is_rolled_back,
            is_torn_down,
            instances,
        },
    )
}

#[derive(Default)]
struct World(Registry);

impl World {
    fn apply(&mut self, command: &Command) {
        let at = Position {
            index: self.0.applied().index + 1,
            term: TERM,
        };
        self.0.apply(at, command).outcome.expect("accepted");
    }

    fn register(&mut self, group: &GroupName, number: usize, capacity: u32) {
        self.apply(&Command::Register(Register {
            service: service(),
            instance: InstanceSpec {
                id: InstanceId::parse(&format!("i{number}")).expect("an id"),
                group: group.clone(),
                address: Address::parse(&format!("127.0.0.1:{}", 4_000 + number)).expect("valid"),
                zone: Zone::default(),
                capacity: Capacity::new(capacity).expect("in range"),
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
        }));
    }

    fn set_status(&mut self, number: usize, status: Status) {
        let id = InstanceId::parse(&format!("i{number}")).expect("an id");
        let registered = self.0.service(&service()).expect("registered");
        let lease = registered.instance(&id).expect("registered");
        let lease = lease.lease_key(&service());
        let declare = |status| {
            Command::SetStatus(SetStatus {
                lease: lease.clone(),
                status,
                sequence: 0,
                at: Timestamp::UNIX_EPOCH,
                reason: Reason::default(),
            })
        };
        match status {
            Status::Ready => {}
            Status::Starting => self.apply(&declare(DeclaredStatus::Starting)),
            Status::Draining => self.apply(&declare(DeclaredStatus::Draining)),
            Status::Suspect => self.apply(&Command::ExpireLeases(ExpireLeases {
                term: TERM,
                suspect: vec![lease],
                ..ExpireLeases::default()
            })),
        }
    }

    fn shift(&mut self, target: Target, policy: Option<RoutePolicy>) {
        let shift = ServiceShift {
            service: service(),
            target,
            expected: None,
            min_ready: None,
            policy,
            rules: None,
        };
        let (shifts, change) = (vec![shift], change());
        self.apply(&Command::Shift(Shift { shifts, change }));
    }
}

fn service() -> ServiceName {
    ServiceName::parse(SERVICE).expect("a name")
}

fn change() -> Change {
    Change {
        force: true,
        ..Change::default()
    }
}

/// Builds a view with the given groups. If none has weight, the first gets 100%.
fn view(releases: &[Release], fallback: FallbackPolicy) -> ServiceView {
    let mut world = World::default();
    let name = |at: usize| GroupName::parse(&format!("v{at}")).expect("a name");
    let mut number = 0..;
    let mut statuses = Vec::new();
    for (at, release) in releases.iter().enumerate() {
        for (status, capacity) in &release.instances {
            let number = number.next().expect("a number");
            world.register(&name(at), number, *capacity);
            statuses.push((number, *status));
        }
    }
    for (at, release) in releases.iter().enumerate() {
        if release.had_weight {
            world.shift(Target::SwitchTo(name(at)), None);
        }
    }
    let sum: u32 = releases.iter().map(|release| release.weight).sum();
    let mut rest = WHOLE;
    let mut weights: Vec<(GroupName, u32)> = (releases.iter().enumerate())
        .filter(|(_, release)| release.weight > 0)
        .map(|(at, release)| (name(at), release.weight * WHOLE / sum))
        .inspect(|(_, weight)| rest -= weight)
        .collect();
    match weights.first_mut() {
        Some((_, weight)) => *weight += rest,
        None => weights.push((name(0), WHOLE)),
    }
    let weights = Weights::new(weights).expect("a sum of 10,000");
    let policy = RoutePolicy {
        fallback,
        ..RoutePolicy::default()
    };
    world.shift(Target::Weights(weights.clone()), Some(policy));
    for (at, release) in releases.iter().enumerate() {
        let state = world
            .0
            .service(&service())
            .and_then(|service| service.group_state(&name(at)));
        if release.is_rolled_back && matches!(state, Some(GroupState::Dark | GroupState::Withdrawn))
        {
            let targets = vec![RollbackTarget {
                service: service(),
                undo: Undo::Group(Some(name(at))),
                expected: None,
            }];
            let change = change();
            world.apply(&Command::Rollback(Rollback { targets, change }));
        }
        if release.is_torn_down && weights.get(&name(at)) == 0 {
            world.apply(&Command::Teardown(Teardown {
                service: service(),
                target: TeardownTarget::Group(name(at)),
                end_streams_after: Duration::ZERO,
                expected: None,
                change: change(),
            }));
        }
    }
    for (number, status) in statuses {
        world.set_status(number, status);
    }
    world.0.view(&service()).expect("the service has a route")
}

/// Each group's fraction of traffic, omitting groups that receive none.
type Shares = BTreeMap<String, f64>;

fn shares_by_registry(view: &ServiceView) -> Shares {
    let coverage = Coverage::new(view);
    let sum: f64 = coverage
        .groups
        .iter()
        .map(|group| f64::from(group.weight))
        .sum();
    let carrying = coverage.groups.iter().filter(|group| group.weight > 0);
    carrying
        .map(|group| (group.name.to_string(), f64::from(group.weight) / sum))
        .collect()
}

/// Measures shares by simulating requests. Suspect instances are reachable if `suspect_connected`.
fn shares_by_client(view: &ServiceView, suspect_connected: bool) -> Shares {
    let mut rng = SmallRng::seed_from_u64(1);
    let now = Duration::ZERO;
    let mut caller = Caller::new("caller", "", &[SERVICE], 1).expect("valid names");
    caller.open(now);
    let response = WatchResponse {
        kind: Some(Kind::View(encode_view(view).update)),
        ..WatchResponse::default()
    };
    caller
        .on_response(now, response, &mut rng)
        .expect("the view is accepted");
    caller.apply_view(SERVICE, now, &mut rng);
    for instance in view.instances.iter() {
        let state = match instance.status() {
            Status::Suspect if !suspect_connected => ConnectionState::Disconnected,
            _ => ConnectionState::Connected,
        };
        caller.set_connection(SERVICE, instance.address().as_str(), state);
    }
    caller.tick(SERVICE, now, true, &mut rng);
    let mut requests: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..REQUESTS {
        let mut turn = Attempts::default();
        let Some(picked) = caller.pick(SERVICE, &mut turn, now, &mut rng) else {
            return Shares::new();
        };
        *requests.entry(picked.group().to_owned()).or_default() += 1;
        caller.end_request(picked, Outcome::Success, &mut turn, now);
    }
    let shares = requests.into_iter();
    shares
        .map(|(group, requests)| (group, f64::from(requests) / f64::from(REQUESTS)))
        .collect()
}

/// Returns the count and total capacity of instances with `status` in the groups in `shares`.
fn count(view: &ServiceView, shares: &Shares, status: Status) -> (usize, u32) {
    let found = (view.instances.iter()).filter(|instance| {
        shares.contains_key(instance.group().as_str()) && instance.status() == status
    });
    let capacities: Vec<u32> = found.map(|instance| instance.capacity()).collect();
    (capacities.len(), capacities.iter().sum())
}

fn are_equal(one: &Shares, other: &Shares) -> bool {
    let share = |of: &Shares, group: &String| of.get(group).copied().unwrap_or(0.0);
    let mut groups = one.keys().chain(other.keys());
    groups.all(|group| (share(one, group) - share(other, group)).abs() <= TOLERANCE)
}

proptest! {
    /// Unlike the client crate, the registry can't tell whether suspect instances are reachable. It
    /// assumes they're dead unless nothing else is available, or there are at least three and they
    /// hold more than half of the capacity.
    #[test]
    fn registry_and_client_crate_give_each_group_the_same_share(
        releases in vec(release(), 1..5),
        fallback in prop::sample::select(&[FallbackPolicy::None, FallbackPolicy::Standby, FallbackPolicy::Dark]),
    ) {
        let view = view(&releases, fallback);
        let reported = shares_by_registry(&view);
        let (dead, alive) = (shares_by_client(&view, false), shares_by_client(&view, true));
        let (_, ready) = count(&view, &alive, Status::Ready);
        let (suspects, suspect) = count(&view, &alive, Status::Suspect);
        let are_alive = suspects >= ALIVE_MIN && suspect > ready;
        let expected = if are_alive || dead.is_empty() { alive } else { dead };
        prop_assert!(are_equal(&reported, &expected), "{reported:?} is not {expected:?}");
    }
}
