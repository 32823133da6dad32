//! Lease expiry tests, using simulated time.

use std::time::Duration;

use trimtab_registry::command::{Command, Deregister, ExpireLeases, Register, SetStatus};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{
    Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Metadata, Status, Ttl,
};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;

use super::expiry::LEASES_PER_COMMAND_MAX;
use super::{LeaseSettings, LeaseTime, Leases, Lessor};
use crate::instances::lease::lessor_task::BACKLOG_INTERVAL;
use crate::instances::lease::mass_expiry_guard::{MassExpiry, Scope};

mod address;
mod clock;
mod mass_expiry;
mod random;

const TERM: u64 = 3;
const TTL: Duration = Duration::from_secs(15);
const HOLD: Duration = Duration::from_secs(60);
const STEP: Duration = Duration::from_millis(100);

/// Runs one lessor check and applies the resulting commands, as `LessorTask` does.
fn step(lessor: &mut Lessor, registry: &mut Registry) {
    let mut elapsed = STEP;
    while let Some(command) = lessor.propose(elapsed) {
        let at = Position {
            index: registry.applied().index + 1,
            term: TERM,
        };
        lessor.on_applied(&registry.apply(at, &command).events);
        if !Lessor::may_have_more(&command) {
            break;
        }
        elapsed = BACKLOG_INTERVAL;
    }
}

/// The replica that receives keepalives by default.
const LOCAL_REPLICA: ReplicaId = ReplicaId(1);

/// A leader's leases, and the registry that its commands are applied to.
struct Leader {
    leases: Leases,
    registry: Registry,
    now: LeaseTime,
}

fn registration(zone: &str, service: &str, id: &str) -> Register {
    Register {
        service: ServiceName::parse(service).unwrap(),
        instance: InstanceSpec {
            id: InstanceId::parse(id).unwrap(),
            group: GroupName::parse("v1").unwrap(),
            address: Address::parse(&format!("{id}.{service}.test:80")).unwrap(),
            zone: Zone::parse(zone).unwrap(),
            capacity: Capacity::default(),
            metadata: Metadata::default(),
            status: DeclaredStatus::Ready,
            process_id: None,
            first_lease: None,
            tls_identity: None,
            may_take_address: true,
            registered_by: Identity::default(),
        },
        ttl: Ttl::from_millis(TTL.as_millis() as u64).unwrap(),
        at: Timestamp::UNIX_EPOCH,
        known_route: None,
        started: None,
    }
}

impl Leader {
    fn new() -> Self {
        let mut leases = Leases::new(LeaseSettings {
            mass_expiry_hold: HOLD,
            ..LeaseSettings::default()
        });
        leases.become_leader(LeaseTime::default(), TERM);
        Self {
            leases,
            registry: Registry::new(),
            now: LeaseTime::default(),
        }
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let at = Position {
            index: self.registry.applied().index + 1,
            term: TERM,
        };
        let applied = self.registry.apply(at, command);
        for event in &applied.events {
            self.leases.observe(self.now, event);
        }
        applied.outcome.unwrap()
    }

    fn register(&mut self, service: &str, id: &str) -> LeaseKey {
        self.register_in("", service, id)
    }

    fn register_in(&mut self, zone: &str, service: &str, id: &str) -> LeaseKey {
        self.apply(&Command::Register(registration(zone, service, id)));
        self.key(service, id)
    }

    fn register_many(&mut self, service: &str, count: usize) -> Vec<LeaseKey> {
        (0..count)
            .map(|i| self.register(service, &format!("i{i}")))
            .collect()
    }

    fn key(&self, service: &str, id: &str) -> LeaseKey {
        let service = ServiceName::parse(service).unwrap();
        let id = InstanceId::parse(id).unwrap();
        let instance = self.registry.service(&service).unwrap().instance(&id);
        instance.unwrap().lease_key(&service)
    }

    fn advance(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
    }

    fn renew(&mut self, keys: &[LeaseKey]) {
        assert_eq!(self.leases.renew(self.now, LOCAL_REPLICA, keys), Vec::new());
    }

    fn propose(&mut self) -> Option<ExpireLeases> {
        match self.leases.propose(self.now)? {
            Command::ExpireLeases(proposal) => Some(proposal),
            other => panic!("expected ExpireLeases, got {other:?}"),
        }
    }

    /// Proposes and applies all pending commands. This takes two rounds, because a lease is removed
    /// one check after it becomes due.
    fn settle(&mut self) {
        for _ in 0..2 {
            while let Some(proposal) = self.propose() {
                self.apply(&Command::ExpireLeases(proposal));
            }
            self.advance(Duration::from_nanos(1));
        }
    }

    fn mass_expiries(&self) -> Vec<MassExpiry> {
        self.leases.mass_expiries(self.now)
    }

    fn status(&self, key: &LeaseKey) -> Option<Status> {
        let instance = self
            .registry
            .service(&key.service)?
            .instance(&key.instance)?;
        (instance.lease == key.lease).then(|| instance.status())
    }

    /// Returns `true` if the lease is suspect in the applied state, regardless of its declared
    /// status.
    fn is_suspect(&self, key: &LeaseKey) -> bool {
        let service = self.registry.service(&key.service);
        let instance = service.and_then(|service| service.instance(&key.instance));
        instance.is_some_and(|instance| {
            instance.lease == key.lease && instance.suspect_since().is_some()
        })
    }

    fn left(&self, keys: &[LeaseKey]) -> usize {
        keys.iter().filter(|key| self.status(key).is_some()).count()
    }
}

#[test]
fn lease_with_keepalives_stays_ready() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    for _ in 0..100 {
        leader.advance(TTL / 3);
        leader.renew(std::slice::from_ref(&key));
        leader.settle();
        assert_eq!(leader.status(&key), Some(Status::Ready));
    }
}

#[test]
fn unrenewed_lease_is_suspect_at_two_thirds_of_ttl_and_expires_at_ttl() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader.advance(TTL / 3);
    leader.renew(std::slice::from_ref(&key));

    leader.advance(TTL * 2 / 3 - Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));
    leader.advance(Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));

    leader.advance(TTL / 3 - Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
    leader.advance(Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.status(&key), None);
    assert!(leader.leases.is_empty());
}

#[test]
fn only_suspect_instances_are_removed() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader.advance(TTL * 10);
    let proposal = leader.propose().unwrap();
    assert_eq!(proposal.suspect, vec![key]);
    assert!(proposal.expire.is_empty());
}

#[test]
fn keepalive_revives_suspect_lease() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader.advance(TTL * 2 / 3);
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
    leader.renew(std::slice::from_ref(&key));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));
    leader.advance(TTL * 2 / 3);
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
}

#[test]
fn keepalive_racing_with_suspect_proposal_revives_lease() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader.advance(TTL * 2 / 3);
    let proposal = leader.propose().unwrap();
    leader.renew(std::slice::from_ref(&key));
    leader.apply(&Command::ExpireLeases(proposal));
    assert_eq!(leader.status(&key), Some(Status::Suspect));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));
}

#[test]
fn lease_of_a_broken_stream_is_suspect_within_a_second() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader.renew(std::slice::from_ref(&key));
    leader
        .leases
        .on_stream_closed(leader.now, LOCAL_REPLICA, std::slice::from_ref(&key));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));
    leader.advance(Duration::from_millis(500));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));

    // The TTL still counts from the last keepalive.
    leader.advance(TTL - Duration::from_millis(500));
    leader.settle();
    assert_eq!(leader.status(&key), None);
}

#[test]
fn grace_period_starts_at_first_broken_stream() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    for _ in 0..5 {
        let keys = std::slice::from_ref(&key);
        leader
            .leases
            .on_stream_closed(leader.now, LOCAL_REPLICA, keys);
        leader.advance(Duration::from_millis(100));
    }
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
}

#[test]
fn new_leader_accepts_broken_stream_report_from_any_replica() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    let keys = std::slice::from_ref(&key);
    leader.leases.renew(leader.now, ReplicaId(1), keys);
    leader.leases.become_leader(leader.now, TERM);
    leader
        .leases
        .on_stream_closed(leader.now, ReplicaId(2), keys);
    leader.advance(Duration::from_millis(500));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
}

#[test]
fn keepalive_after_a_broken_stream_keeps_the_lease_ready() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    leader
        .leases
        .on_stream_closed(leader.now, LOCAL_REPLICA, std::slice::from_ref(&key));
    leader.advance(Duration::from_millis(300));
    leader.renew(std::slice::from_ref(&key));
    leader.advance(Duration::from_secs(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));
}

#[test]
fn broken_stream_is_ignored_after_the_lease_moved_to_another_replica() {
    let mut leader = Leader::new();
    let key = leader.register("catalog", "a");
    let keys = std::slice::from_ref(&key);
    leader.leases.renew(leader.now, ReplicaId(1), keys);
    leader.leases.renew(leader.now, ReplicaId(2), keys);
    leader
        .leases
        .on_stream_closed(leader.now, ReplicaId(1), keys);
    leader.advance(Duration::from_secs(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Ready));

    leader
        .leases
        .on_stream_closed(leader.now, ReplicaId(2), keys);
    leader.advance(Duration::from_secs(1));
    leader.settle();
    assert_eq!(leader.status(&key), Some(Status::Suspect));
}

#[test]
fn new_leader_grants_full_ttl() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 2);
    leader.advance(TTL * 2 / 3);
    leader.settle();
    leader.leases.become_follower();
    leader.advance(TTL * 5);
    leader.settle();
    assert_eq!(leader.left(&keys), 2, "followers must not expire leases");

    leader.leases.become_leader(leader.now, TERM);
    leader.advance(TTL - Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.left(&keys), 2);
    leader.advance(Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn reelected_leader_discards_state_from_previous_term() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 4);
    leader
        .leases
        .on_stream_closed(leader.now, LOCAL_REPLICA, &keys[..1]);
    leader.advance(TTL * 2 / 3);
    leader.settle();
    leader.advance(TTL / 3);
    leader.settle();
    assert_eq!(leader.mass_expiries().len(), 1);

    leader.leases.become_leader(leader.now, TERM);
    assert!(leader.mass_expiries().is_empty());
    leader.advance(TTL - Duration::from_millis(1));
    leader.settle();
    assert_eq!(leader.left(&keys), 4);
    leader.renew(&keys);
    leader.settle();
    assert!(
        keys.iter()
            .all(|key| leader.status(key) == Some(Status::Ready))
    );
}

#[test]
fn unknown_and_replaced_leases_are_lost() {
    let mut leader = Leader::new();
    let old = leader.register("catalog", "a");
    let new = leader.register("catalog", "a");
    let lost = leader
        .leases
        .renew(leader.now, LOCAL_REPLICA, &[old.clone(), new.clone()]);
    assert_eq!(lost, vec![old]);
    assert_eq!(leader.leases.len(), 1);
    assert_eq!(leader.status(&new), Some(Status::Ready));
}

#[test]
fn lost_proposal_is_retried() {
    let mut leader = Leader::new();
    leader.register("catalog", "a");
    leader.advance(TTL * 2 / 3);
    let first = leader.propose().unwrap();
    assert!(leader.propose().is_none());
    leader.advance(Duration::from_millis(1_999));
    assert!(leader.propose().is_none());
    leader.advance(Duration::from_millis(1));
    assert_eq!(leader.propose().unwrap(), first);
}

#[test]
fn leases_per_command_are_limited() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", LEASES_PER_COMMAND_MAX + 10);
    leader.advance(TTL * 2 / 3);
    let first = leader.propose().unwrap();
    assert_eq!(first.len(), LEASES_PER_COMMAND_MAX);
    let second = leader.propose().unwrap();
    assert_eq!(first.len() + second.len(), keys.len());
    assert!(leader.propose().is_none());
}

#[test]
fn leases_are_rebuilt_from_a_registry() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 3);
    leader.advance(TTL * 2 / 3);
    leader.renew(&keys[1..]);
    leader.settle();
    assert_eq!(leader.status(&keys[0]), Some(Status::Suspect));

    let registry = leader.registry.clone();
    leader.leases.reset(leader.now, &registry);
    assert_eq!(leader.leases.len(), 3);
    leader.renew(&keys);
    leader.settle();
    assert_eq!(leader.status(&keys[0]), Some(Status::Ready));
    leader.advance(TTL * 2 / 3);
    leader.settle();
    assert!(
        keys.iter()
            .all(|key| leader.status(key) == Some(Status::Suspect))
    );
}

#[test]
fn ended_leases_are_removed() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 5);
    leader.advance(TTL * 2 / 3);
    leader.settle();
    leader.advance(TTL / 3);
    leader.settle();
    assert_eq!(leader.mass_expiries().len(), 1);
    for key in keys {
        leader
            .leases
            .observe(leader.now, &Event::LeaseEnded { key });
    }
    leader.settle();
    let leases = &leader.leases;
    assert!(leases.is_empty() && leases.leases.next_checks().is_empty());
    assert!(leases.stats.is_empty() && leases.unsettled.is_empty());
}
