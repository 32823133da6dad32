//! Property test that only unrenewed leases expire, under random keepalives, broken streams, lost
//! proposals and elections.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use trimtab_registry::text::Reason;
use trimtab_registry::timestamp::Timestamp;

use super::*;
use crate::instances::lease::expiry_stats::ExpiryStats;
use crate::instances::lease::state::{Lease, NextCheck};

const INSTANCES: usize = 8;
const ZONES: [&str; 3] = ["a", "b", ""];

#[derive(Clone, Debug)]
enum Step {
    Advance(u64),
    Renew(usize, u64),
    Break(usize, u64),
    /// Runs the lessor, and either applies or drops its command.
    Lessor {
        applied: bool,
    },
    Register(usize),
    Leave(usize),
    Drain(usize),
    Lead,
    Follow,
}

fn steps() -> impl Strategy<Value = Step> {
    let instance = 0..INSTANCES;
    let replica = 1..4u64;
    prop_oneof![
        6 => (1..4_000u64).prop_map(Step::Advance),
        8 => (instance.clone(), replica.clone()).prop_map(|(i, via)| Step::Renew(i, via)),
        2 => (instance.clone(), replica).prop_map(|(i, via)| Step::Break(i, via)),
        6 => prop::bool::weighted(0.8).prop_map(|applied| Step::Lessor { applied }),
        1 => instance.clone().prop_map(Step::Register),
        1 => instance.clone().prop_map(Step::Leave),
        1 => instance.prop_map(Step::Drain),
        1 => Just(Step::Lead),
        1 => Just(Step::Follow),
    ]
}

/// The expected state of one lease.
#[derive(Clone, Copy, Debug)]
struct ModelLease {
    renewed: LeaseTime,
    broken: Option<LeaseTime>,
}

#[derive(Default)]
struct Oracle {
    leading_since: LeaseTime,
    leases: BTreeMap<LeaseKey, ModelLease>,
}

impl Oracle {
    fn renew(&mut self, now: LeaseTime, key: &LeaseKey) {
        let broken = None;
        let model = ModelLease {
            renewed: now,
            broken,
        };
        self.leases.insert(key.clone(), model);
    }

    /// Asserts that the model justifies every proposed suspicion and expiry.
    fn check(&self, leader: &Leader, proposal: &ExpireLeases) {
        let grace = LeaseSettings::default().break_grace;
        for key in &proposal.suspect {
            let model = self.leases[key];
            let stale = model.renewed.max(self.leading_since).after(TTL * 2 / 3);
            let broken = model.broken.map(|at| at.after(grace));
            assert!(stale <= leader.now || broken.is_some_and(|at| at <= leader.now));
            assert!(!leader.is_suspect(key));
        }
        for expiry in &proposal.expire {
            let model = self.leases[&expiry.key];
            let over = model.renewed.max(self.leading_since).after(TTL);
            assert!(over <= leader.now, "{model:?} at {:?}", leader.now);
            assert!(leader.is_suspect(&expiry.key));
        }
    }
}

fn register(leader: &mut Leader, i: usize) -> LeaseKey {
    leader.register_in(ZONES[i % ZONES.len()], "catalog", &format!("i{i}"))
}

/// Asserts that each protection's counts and remaining time are within bounds.
fn check_mass_expiries(leader: &Leader) {
    for mass_expiry in leader.mass_expiries() {
        assert!(
            mass_expiry.delayed > 0 && mass_expiry.delayed <= mass_expiry.stale as usize,
            "{mass_expiry:?}"
        );
        assert!(
            mass_expiry.is_recovering || mass_expiry.stale * 2 > mass_expiry.leases,
            "{mass_expiry:?}"
        );
        assert!(
            mass_expiry.stale >= 3 || mass_expiry.is_recovering,
            "{mass_expiry:?}"
        );
        assert!(
            mass_expiry.age + mass_expiry.ends_in <= HOLD,
            "{mass_expiry:?}"
        );
    }
}

/// Checks that the lease table and the statistics agree.
fn check_invariants(leases: &Leases) {
    let is_due = |lease: &&Lease| lease.next_check == NextCheck::Due;
    let due = leases
        .leases
        .iter()
        .map(|(_, lease)| lease)
        .filter(is_due)
        .count();
    let filed = leases.leases.next_checks();
    assert_eq!(filed.len() + due, leases.leases.len());
    for (time, lease) in filed {
        assert_eq!(lease.next_check, NextCheck::At(time));
    }
    assert_eq!(
        leases
            .stats
            .values()
            .map(ExpiryStats::due_count)
            .sum::<usize>(),
        due
    );
    let suspects = leases.leases.iter().filter(|(_, lease)| lease.is_suspect());
    assert_eq!(leases.suspects(), suspects.count());
    for (service, stats) in &leases.stats {
        let mut recomputed = ExpiryStats::default();
        let of = |(key, _): &(&LeaseKey, &Lease)| key.service == *service;
        for (_, lease) in leases.leases.iter().filter(of) {
            recomputed.add(&lease.stats_entry());
        }
        assert_eq!(stats.tallies(), recomputed.tallies());
    }
}

proptest! {
    #[test]
    fn leases_expire_only_without_keepalives(steps in vec(steps(), 1..200)) {
        let mut leader = Leader::new();
        let mut oracle = Oracle::default();
        let mut keys: Vec<LeaseKey> = (0..INSTANCES).map(|i| register(&mut leader, i)).collect();
        keys.iter().for_each(|key| oracle.renew(leader.now, key));
        for step in steps {
            match step {
                Step::Advance(millis) => leader.advance(Duration::from_millis(millis)),
                Step::Renew(i, via) => {
                    let lost = leader.leases.renew(leader.now, ReplicaId(via), &keys[i..=i]);
                    prop_assert_eq!(lost.is_empty(), leader.status(&keys[i]).is_some());
                    oracle.renew(leader.now, &keys[i]);
                }
                Step::Break(i, via) => {
                    leader.leases.on_stream_closed(leader.now, ReplicaId(via), &keys[i..=i]);
                    if let Some(model) = oracle.leases.get_mut(&keys[i]) {
                        model.broken = model.broken.or(Some(leader.now));
                    }
                }
                Step::Lessor { applied } => {
                    let proposal = leader.propose();
                    check_mass_expiries(&leader);
                    if let Some(proposal) = proposal {
                        oracle.check(&leader, &proposal);
                        if applied {
                            leader.apply(&Command::ExpireLeases(proposal));
                        }
                    }
                }
                Step::Register(i) => {
                    keys[i] = register(&mut leader, i);
                    oracle.renew(leader.now, &keys[i]);
                }
                Step::Leave(i) => {
                    let lease = keys[i].clone();
                    leader.apply(&Command::Deregister(Deregister { lease, at: Timestamp::UNIX_EPOCH, identity: Identity::default(), exit_code: None }));
                }
                Step::Drain(i) => {
                    let (lease, status) = (keys[i].clone(), DeclaredStatus::Draining);
                    if leader.status(&lease).is_some() {
                        leader.apply(&Command::SetStatus(SetStatus { lease, status, sequence: 0, at: Timestamp::UNIX_EPOCH, reason: Reason::default() }));
                    }
                }
                Step::Lead => {
                    leader.leases.become_leader(leader.now, TERM);
                    oracle.leading_since = leader.now;
                    let models = oracle.leases.values_mut();
                    models.for_each(|model| model.broken = None);
                }
                Step::Follow => leader.leases.become_follower(),
            }
            check_invariants(&leader.leases);
        }

        // Finally, check that renewed leases never become suspect and that the rest are removed
        // within the maximum delay.
        leader.leases.become_leader(leader.now, TERM);
        let (alive, dead) = keys.split_at(INSTANCES / 2);
        let steps = (TTL + HOLD).as_secs() / 2 + 2;
        for _ in 0..steps {
            leader.advance(Duration::from_secs(2));
            leader.leases.renew(leader.now, LOCAL_REPLICA, alive);
            leader.settle();
            for key in alive {
                prop_assert!(!leader.is_suspect(key));
            }
        }
        prop_assert_eq!(leader.left(dead), 0);
        prop_assert!(leader.leases.unsettled.is_empty());
        check_invariants(&leader.leases);
    }
}
