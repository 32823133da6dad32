//! Lease clock tests: stalls, late checks, role changes and bulk expiry.

use super::super::LeaseClock;
use super::*;

/// Creates a lessor in the leader role, with the leases that `leader` registered.
fn leader_lessor(leader: &Leader, settings: LeaseSettings) -> (Lessor, Registry) {
    let mut lessor = Lessor::new(settings);
    lessor.on_restored(&leader.registry);
    lessor.set_leader_term(Some(TERM));
    (lessor, leader.registry.clone())
}

#[test]
fn setting_same_term_again_does_not_extend_leases() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut lessor, mut registry) = leader_lessor(&leader, LeaseSettings::default());
    for _ in 0..152 {
        lessor.set_leader_term(Some(TERM));
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.lease_count(), 0);
    assert_eq!(lessor.suspect_count(), 0);
}

#[test]
fn leader_grants_full_ttl_after_rejecting_keepalives() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut lessor, mut registry) = leader_lessor(&leader, LeaseSettings::default());
    for _ in 0..140 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.lease_count(), 2);
    assert_eq!(lessor.suspect_count(), 2);

    // Stop serving for two seconds, spanning the time at which the leases would have expired.
    for _ in 0..20 {
        lessor.on_not_serving();
        step(&mut lessor, &mut registry);
    }
    for _ in 0..145 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.lease_count(), 2);
    assert_eq!(lessor.suspect_count(), 2);

    for _ in 0..7 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.lease_count(), 0);
    assert_eq!(lessor.suspect_count(), 0);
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
    assert_eq!(lessor.lease_count(), 10_000);
    assert_eq!(lessor.suspect_count(), 10_000);
    for _ in 0..6 {
        step(&mut lessor, &mut registry);
    }
    assert_eq!(lessor.lease_count(), 0);
    assert_eq!(lessor.suspect_count(), 0);
}

#[test]
fn late_check_expires_nothing() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 2);
    let mut lessor = Lessor::default();
    lessor.on_restored(&leader.registry);
    lessor.set_leader_term(Some(TERM));
    for _ in 0..99 {
        assert!(lessor.propose(STEP).is_none());
    }
    // Both leases would now be suspect, but their keepalives were buffered during the stall.
    assert!(lessor.propose(Duration::from_millis(250)).is_none());
    assert_eq!(lessor.renew(LOCAL_REPLICA, &keys), Some(Vec::new()));
    assert!(lessor.propose(STEP).is_none());

    // When every check is late, the machine is considered slow and expiry resumes.
    let mut proposal = None;
    for _ in 0..200 {
        proposal = proposal.or(lessor.propose(Duration::from_millis(160)));
    }
    assert!(proposal.is_some());
}

#[test]
fn process_pause_does_not_expire_leases() {
    let mut clock = LeaseClock::default();
    let before = clock.now();
    let after = clock.advance(Duration::from_secs(3_600));
    assert_eq!(after, before.after(LeaseClock::STEP_MAX));
    assert_eq!(clock.advance(STEP), after.after(STEP));
}
