//! Tests of the lease clock: stalls, late checks, role changes, and many simultaneous expiries.

use super::super::LeaseClock;
use super::*;

/// Creates a leading lessor with the leases that `leader` registered.
fn leader_lessor(leader: &Leader, settings: LeaseSettings) -> (Lessor, Registry) {
    let mut lessor = Lessor::new(settings);
    lessor.restored(&leader.registry);
    lessor.set_leader_term(Some(TERM));
    (lessor, leader.registry.clone())
}

#[test]
fn repeated_role_change_of_one_term_grants_one_ttl() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut lessor, mut registry) = leader_lessor(&leader, LeaseSettings::default());
    for _ in 0..152 {
        lessor.set_leader_term(Some(TERM));
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (0, 0));
}

#[test]
fn leader_that_has_refused_keepalives_grants_one_ttl() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut lessor, mut registry) = leader_lessor(&leader, LeaseSettings::default());
    for _ in 0..140 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (2, 2));

    // The leases would end in the first second of these two.
    for _ in 0..20 {
        lessor.on_not_serving();
        step(&mut lessor, &mut registry);
    }
    for _ in 0..145 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (2, 2));

    for _ in 0..7 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (0, 0));
}

#[test]
fn ten_thousand_simultaneous_expiries_take_half_a_second() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 10_000);
    let settings = LeaseSettings {
        mass_expiry_hold: Duration::ZERO,
        ..LeaseSettings::default()
    };
    let (mut lessor, mut registry) = leader_lessor(&leader, settings);
    for _ in 0..149 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (10_000, 10_000));
    for _ in 0..6 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.counts(), (0, 0));
}

#[test]
fn late_check_expires_nothing() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 2);
    let mut lessor = Lessor::default();
    lessor.restored(&leader.registry);
    lessor.set_leader_term(Some(TERM));
    for _ in 0..99 {
        assert!(lessor.propose(STEP).is_none());
    }
    // Both leases would be SUSPECT now, but their keepalives arrived while the process was stalled.
    assert!(lessor.propose(Duration::from_millis(250)).is_none());
    assert_eq!(lessor.renew(LOCAL_REPLICA, &keys), Some(Vec::new()));
    assert!(lessor.propose(STEP).is_none());

    // If every check is late, the machine is slow: leases expire again.
    let mut proposal = None;
    for _ in 0..200 {
        proposal = proposal.or(lessor.propose(Duration::from_millis(160)));
    }
    assert!(proposal.is_some());
}

#[test]
fn leases_do_not_expire_after_a_pause_of_the_process() {
    let mut clock = LeaseClock::default();
    let before = clock.now();
    let after = clock.advance(Duration::from_secs(3_600));
    assert_eq!(after, before.after(LeaseClock::STEP_MAX));
    assert_eq!(clock.advance(STEP), after.after(STEP));
}
