//! Tests for instances whose address is reused by another process.

use std::num::NonZeroU32;

use super::*;

const GRACE: Duration = Duration::from_secs(2);

/// Registers two processes at the same address and returns the first one's lease.
fn reused(leader: &mut Leader) -> LeaseKey {
    for (id, process_id) in [("old", 1), ("new", 2)] {
        let mut challenged = registration("", "catalog", id);
        challenged.instance.address = Address::parse("10.0.0.1:80").unwrap();
        challenged.instance.process_id = NonZeroU32::new(process_id);
        leader.apply(&Command::Register(challenged));
    }
    leader.key("catalog", "old")
}

#[test]
fn instance_whose_address_is_reused_must_renew_within_two_seconds() {
    for renews in [false, true] {
        let mut leader = Leader::new();
        let old = reused(&mut leader);
        leader.advance(GRACE - Duration::from_millis(1));
        if renews {
            leader.renew(std::slice::from_ref(&old));
        }
        leader.settle();
        assert_eq!(leader.status(&old), Some(Status::Ready));
        leader.advance(Duration::from_secs(1));
        leader.settle();
        assert_eq!(leader.status(&old), renews.then_some(Status::Ready));
        let new = leader.key("catalog", "new");
        assert_eq!(leader.status(&new), Some(Status::Ready));
    }
}

#[test]
fn new_leader_does_not_wait_longer_for_an_instance_whose_address_is_reused() {
    for restarts in [false, true] {
        let mut leader = Leader::new();
        let old = reused(&mut leader);
        leader.renew(std::slice::from_ref(&old));
        leader.leases.become_follower();
        if restarts {
            let registry = leader.registry.clone();
            leader.leases.reset(leader.now, &registry);
        }
        leader.leases.become_leader(leader.now, TERM);
        leader.advance(GRACE);
        leader.settle();
        assert_eq!(leader.status(&old), None);
        assert!(leader.leases.displaced_leases().is_empty());
    }
}
