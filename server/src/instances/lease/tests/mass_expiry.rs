//! Tests which removals mass-expiry protection delays, and for how long.

use trimtab_registry::text::Reason;
use trimtab_registry::timestamp::Timestamp;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl Leader {
    /// Registers `each` instances per zone.
    fn register_zones(&mut self, zones: &[&str], each: usize) -> Vec<Vec<LeaseKey>> {
        let of = |zone: &&str| {
            let ids = (0..each).map(|i| format!("{zone}{i}"));
            ids.map(|id| self.register_in(zone, "catalog", &id))
                .collect()
        };
        zones.iter().map(of).collect()
    }

    /// Advances time by `duration`, renewing only the `alive` leases.
    fn keep_alive(&mut self, alive: &[LeaseKey], duration: Duration) {
        for _ in 0..duration.as_secs() {
            self.advance(SECOND);
            self.renew(alive);
            self.settle();
        }
    }

    fn mass_expiry(&self) -> MassExpiry {
        let mass_expiries = self.mass_expiries();
        assert_eq!(mass_expiries.len(), 1, "{mass_expiries:?}");
        mass_expiries[0].clone()
    }
}

fn numbers(mass_expiry: &MassExpiry) -> (usize, u32, u32) {
    (mass_expiry.delayed, mass_expiry.stale, mass_expiry.leases)
}

fn zone(name: &str) -> Scope {
    Scope::Zone(Zone::parse(name).unwrap())
}

#[test]
fn mass_expiry_is_delayed_until_hold_elapses() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 10);
    // Eight instances stop. Their last keepalives are spread over a third of the TTL.
    let (dead, alive) = keys.split_at(8);
    for key in dead {
        leader.advance(TTL / 3 / 8);
        leader.renew(std::slice::from_ref(key));
    }
    leader.keep_alive(alive, TTL + HOLD - 6 * SECOND);
    assert_eq!(leader.left(&keys), 10, "delayed");
    let mass_expiry = leader.mass_expiry();
    assert_eq!(
        (numbers(&mass_expiry), &mass_expiry.scope),
        ((8, 8, 10), &Scope::Service)
    );
    assert!(mass_expiry.to_string().contains("8 of 10"), "{mass_expiry}");
    assert!(mass_expiry.ends_in <= 6 * SECOND && mass_expiry.age + mass_expiry.ends_in == HOLD);

    leader.keep_alive(alive, 6 * SECOND);
    assert_eq!(leader.left(dead), 0, "removals must not be delayed twice");
    assert_eq!(leader.left(alive), 2);
    assert!(leader.mass_expiries().is_empty());
}

#[test]
fn zone_outage_triggers_protection() {
    let mut leader = Leader::new();
    let zones = leader.register_zones(&["a", "b", "c"], 4);
    let [dark, rest] = [zones[0].clone(), zones[1..].concat()];
    // One instance in another zone stops too. Its removal is not delayed.
    let (died, alive) = rest.split_at(1);
    leader.keep_alive(alive, TTL + SECOND);
    assert_eq!((leader.left(&dark), leader.left(died)), (4, 0));
    let mass_expiry = leader.mass_expiry();
    assert_eq!(
        (numbers(&mass_expiry), &mass_expiry.scope),
        ((4, 4, 4), &zone("a"))
    );
    assert!(
        mass_expiry.reason().contains("4 of 4 instances in zone a"),
        "{mass_expiry}"
    );

    leader.keep_alive(alive, HOLD);
    assert_eq!((leader.left(&dark), leader.left(alive)), (0, 7));
}

#[test]
fn protection_of_a_whole_service_names_its_only_zone() {
    let mut leader = Leader::new();
    let zones = leader.register_zones(&["a", "b"], 4);
    let gone = [&zones[0][..], &zones[1][..1]].concat();
    leader.keep_alive(&zones[1][1..], TTL + SECOND);
    let mass_expiry = leader.mass_expiry();
    assert_eq!(
        (numbers(&mass_expiry), &mass_expiry.scope),
        ((5, 5, 8), &Scope::Service)
    );
    assert_eq!((leader.left(&gone), mass_expiry.zone()), (5, None));

    let mut leader = Leader::new();
    let keys = leader.register_zones(&["a"], 4).concat();
    leader.keep_alive(&[], TTL + SECOND);
    assert_eq!(leader.left(&keys), 4);
    let mass_expiry = leader.mass_expiry();
    assert_eq!(mass_expiry.zone().map(Zone::as_str), Some("a"));
    assert!(
        mass_expiry.reason().contains("all in zone a"),
        "{mass_expiry}"
    );
}

#[test]
fn replica_outage_triggers_protection() {
    for lost in [3, 5] {
        let mut leader = Leader::new();
        let keys = leader.register_zones(&["a", "b"], 5).concat();
        let (dead, alive) = keys.split_at(lost);
        leader.leases.renew(leader.now, ReplicaId(2), dead);
        leader.keep_alive(alive, TTL + SECOND);
        assert_eq!(leader.left(dead), lost);
        let mass_expiry = leader.mass_expiry();
        if lost == 3 {
            assert_eq!(mass_expiry.scope, zone("a"), "most of zone a is stale too");
        }
        assert_eq!(mass_expiry.via_replica(), Some(ReplicaId(2)));
        assert!(mass_expiry.reason().contains("replica 2"), "{mass_expiry}");
    }
    // Losing a tenth of the service isn't enough to trigger protection.
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 30);
    let (dead, alive) = keys.split_at(3);
    leader.leases.renew(leader.now, ReplicaId(2), dead);
    leader.keep_alive(alive, TTL + SECOND);
    assert_eq!(leader.left(dead), 0);
}

#[test]
fn partition_from_new_leader_triggers_protection() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 10);
    leader.renew(&keys);
    // Another leader is elected, and half of the instances cannot reach it.
    leader.leases.become_leader(leader.now, TERM);
    let (dead, alive) = keys.split_at(5);
    leader.keep_alive(alive, TTL + SECOND);
    assert_eq!(leader.left(dead), 5);
    assert_eq!(leader.mass_expiry().scope, Scope::NoKeepaliveInTerm);
    leader.keep_alive(alive, HOLD);
    assert_eq!(leader.left(&keys), 5);
}

#[test]
fn protection_ends_one_ttl_after_enough_instances_returned() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 10);
    leader.keep_alive(&[], TTL + SECOND);
    assert_eq!(leader.left(&keys), 10);
    let (back, rest) = keys.split_at(5);
    leader.keep_alive(back, TTL - 3 * SECOND);
    assert_eq!(leader.left(&keys), 10);
    assert!(leader.mass_expiry().is_recovering && leader.mass_expiry().ends_in <= 4 * SECOND);
    // One more instance returns later.
    let back = &keys[..6];
    leader.keep_alive(back, 5 * SECOND);
    assert_eq!((leader.left(back), leader.left(&rest[1..])), (6, 0));
    assert!(leader.mass_expiries().is_empty());

    // A later outage is protected for the full duration again.
    leader.keep_alive(&[], TTL + HOLD - SECOND);
    assert_eq!(leader.left(back), 6);
    leader.keep_alive(&[], 2 * SECOND);
    assert_eq!(leader.left(back), 0);
}

#[test]
fn loss_of_all_three_instances_is_detected_at_the_first_expiry() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 3);
    for key in &keys {
        leader.renew(std::slice::from_ref(key));
        leader.advance(TTL / 6);
        leader.settle();
    }
    for _ in 0..200 {
        leader.advance(Duration::from_millis(100));
        leader.settle();
    }
    assert_eq!(leader.left(&keys), 3);
}

#[test]
fn few_expiries_are_not_delayed() {
    let mut leader = Leader::new();
    let zones = leader.register_zones(&["a", "b", "c"], 3);
    let tiny = leader.register_many("tiny", 2);
    // Stop one instance per zone, plus both instances of `tiny`.
    let dead: Vec<LeaseKey> = zones.iter().map(|zone| zone[0].clone()).collect();
    let alive: Vec<LeaseKey> = zones.iter().flat_map(|zone| zone[1..].to_vec()).collect();
    leader.keep_alive(&alive, TTL);
    assert_eq!(leader.left(&dead), 0);
    assert_eq!(leader.left(&tiny), 0, "two instances are below the minimum");

    let half = leader.register_many("half", 10);
    leader.renew(&half);
    leader.keep_alive(&[&alive[..], &half[5..]].concat(), TTL);
    assert_eq!(
        leader.left(&half[..5]),
        0,
        "exactly half doesn't exceed the threshold"
    );
    assert!(leader.mass_expiries().is_empty());
}

#[test]
fn draining_instances_are_neither_delayed_nor_counted() {
    let mut leader = Leader::new();
    let keys = leader.register_zones(&["a"], 10).concat();
    leader.renew(&keys);
    // Nine instances are drained and killed, while the tenth keeps running.
    for lease in keys[..9].iter().cloned() {
        let status = DeclaredStatus::Draining;
        leader.apply(&Command::SetStatus(SetStatus {
            lease,
            status,
            sequence: 0,
            at: Timestamp::UNIX_EPOCH,
            reason: Reason::default(),
        }));
    }
    leader.keep_alive(&keys[9..], TTL);
    assert_eq!(leader.left(&keys), 1);
    assert!(leader.mass_expiries().is_empty());

    // Draining instances are also exempt when the leases are rebuilt from the registry.
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 4);
    for lease in keys.iter().cloned() {
        let status = DeclaredStatus::Draining;
        leader.apply(&Command::SetStatus(SetStatus {
            lease,
            status,
            sequence: 0,
            at: Timestamp::UNIX_EPOCH,
            reason: Reason::default(),
        }));
    }
    let registry = leader.registry.clone();
    leader.leases.reset(leader.now, &registry);
    leader.keep_alive(&[], TTL);
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn ungraceful_rolling_restart_does_not_trigger_protection() {
    let mut leader = Leader::new();
    let mut alive = leader.register_zones(&["a", "b", "c"], 4).concat();
    for i in 0..alive.len() {
        // Kill the instance, which breaks its stream, and register a replacement.
        let dead = alive[i].clone();
        let broken = std::slice::from_ref(&dead);
        leader
            .leases
            .on_stream_closed(leader.now, LOCAL_REPLICA, broken);
        alive[i] = leader.register_in(["a", "b", "c"][i / 4], "catalog", &format!("new{i}"));
        leader.keep_alive(&alive, 8 * SECOND);
        assert!(leader.mass_expiries().is_empty());
    }
    leader.keep_alive(&alive, TTL);
    assert_eq!(leader.leases.len(), 12);
}

#[test]
fn replacing_instances_does_not_trigger_protection() {
    let mut leader = Leader::new();
    let old = leader.register_many("catalog", 6);
    leader.renew(&old);
    leader
        .leases
        .on_stream_closed(leader.now, LOCAL_REPLICA, &old);
    let ids = (0..6).map(|i| format!("new{i}"));
    let new: Vec<LeaseKey> = ids.map(|id| leader.register("catalog", &id)).collect();
    leader.keep_alive(&new, TTL);
    assert_eq!((leader.left(&old), leader.left(&new)), (0, 6));
}

#[test]
fn new_leader_delays_expiry_by_one_ttl_and_one_protection_at_most() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 4);
    for _ in 0..3 {
        leader.keep_alive(&[], TTL + HOLD - SECOND);
        assert_eq!((leader.left(&keys), leader.mass_expiries().len()), (4, 1));
        leader.leases.become_leader(leader.now, TERM);
        assert!(leader.mass_expiries().is_empty());
    }
    leader.keep_alive(&[], TTL + HOLD + SECOND);
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn protection_that_timed_out_is_not_started_again_for_the_same_loss() {
    let mut leader = Leader::new();
    leader.leases = Leases::new(LeaseSettings {
        mass_expiry_hold: 2 * SECOND,
        ..LeaseSettings::default()
    });
    leader.leases.become_leader(leader.now, TERM);
    let keys = leader.register_many("catalog", 6);
    for key in &keys {
        leader.renew(std::slice::from_ref(key));
        leader.advance(SECOND);
    }
    leader.keep_alive(&[], TTL);
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn retried_removal_is_not_delayed() {
    let mut leader = Leader::new();
    let keys = leader.register_many("catalog", 4);
    leader.keep_alive(&[], TTL + HOLD - SECOND);
    leader.advance(2 * SECOND);
    let lost = leader.propose().unwrap();
    assert_eq!(lost.expire.len(), 4);
    leader.keep_alive(&[], 3 * SECOND);
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn zero_delay_disables_protection() {
    let mut leader = Leader::new();
    leader.leases = Leases::new(LeaseSettings {
        mass_expiry_hold: Duration::ZERO,
        ..LeaseSettings::default()
    });
    leader.leases.become_leader(leader.now, TERM);
    let keys = leader.register_many("catalog", 10);
    leader.keep_alive(&[], TTL);
    assert_eq!(leader.left(&keys), 0);
}

#[test]
fn protection_needs_three_instances_and_more_than_half() {
    for (registered, stale, held) in [(10, 5, 0), (10, 6, 6), (3, 2, 0), (4, 3, 3)] {
        let mut leader = Leader::new();
        let keys = leader.register_many("catalog", registered);
        leader.keep_alive(&keys[stale..], TTL + SECOND);
        assert_eq!(leader.left(&keys[..stale]), held, "{stale} of {registered}");
    }
}
