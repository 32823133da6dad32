//! Tests of the lease clock: stalls, late checks, role changes, and many simultaneous expiries.

use super::super::LeaseClock;
use super::*;

/// Creates a leading lessor with the leases that `leader` registered.
fn in_office(leader: &Leader, settings: LeaseSettings) -> (Lessor, Registry) {
    let mut judge = Lessor::new(settings);
    judge.restored(&leader.registry);
    judge.set_leader_term(Some(TERM));
    (judge, leader.registry.clone())
}

#[test]
fn repeated_role_change_of_one_term_grants_one_ttl() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut judge, mut registry) = in_office(&leader, LeaseSettings::default());
    for _ in 0..152 {
        judge.set_leader_term(Some(TERM));
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (0, 0));
}

#[test]
fn leader_that_has_refused_keepalives_grants_one_ttl() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 2);
    let (mut judge, mut registry) = in_office(&leader, LeaseSettings::default());
    for _ in 0..140 {
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (2, 2));

    // The leases would end in the first second of these two.
    for _ in 0..20 {
        judge.on_not_serving();
        step(&mut judge, &mut registry);
    }
    for _ in 0..145 {
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (2, 2));

    for _ in 0..7 {
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (0, 0));
}

#[test]
fn ten_thousand_simultaneous_expiries_take_half_a_second() {
    let mut leader = Leader::new();
    leader.register_many("catalog", 10_000);
    let settings = LeaseSettings {
        mass_expiry_hold: Duration::ZERO,
        ..LeaseSettings::default()
    };
    let (mut judge, mut registry) = in_office(&leader, settings);
    for _ in 0..149 {
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (10_000, 10_000));
    for _ in 0..6 {
        step(&mut judge, &mut registry);
    }
    assert_eq!(judge.counts(), (0, 0));
}

#[test]
fn late_check_expires_nothing() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 2);
    let mut judge = Lessor::default();
    judge.restored(&leader.registry);
    judge.set_leader_term(Some(TERM));
    for _ in 0..99 {
        assert!(judge.propose(STEP).is_none());
    }
    // Both leases would be SUSPECT now, but their keepalives arrived while the process was stalled.
    assert!(judge.propose(Duration::from_millis(250)).is_none());
    assert_eq!(judge.renew(HERE, &keys), Some(Vec::new()));
    assert!(judge.propose(STEP).is_none());

    // If every check is late, the machine is slow: leases expire again.
    let mut judged = None;
    for _ in 0..200 {
        judged = judged.or(judge.propose(Duration::from_millis(160)));
    }
    assert!(judged.is_some());
}

#[test]
fn leases_do_not_expire_after_a_pause_of_the_process() {
    let mut clock = LeaseClock::default();
    let before = clock.now();
    let after = clock.advance(Duration::from_secs(3_600));
    assert_eq!(after, before.after(LeaseClock::STEP_MAX));
    assert_eq!(clock.advance(STEP), after.after(STEP));
}
