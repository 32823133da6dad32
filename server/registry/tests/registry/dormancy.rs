//! Tests for services that were deleted without telling the registry.

use trimtab_registry::command::{Command, SetDormant};
use trimtab_registry::limits::LIVE_ROLLOUTS_MAX;
use trimtab_registry::rollout::Move;
use trimtab_registry::service::Service;

use crate::properties::round_trip;
use crate::rollout::start;
use crate::world::*;

impl World {
    fn stored(&self, name: &str) -> &Service {
        self.registry.service(&service(name)).unwrap()
    }

    fn remove_all(&mut self, name: &str) {
        let instances = self.stored(name).instances();
        let leases: Vec<_> = instances
            .map(|instance| instance.lease_key(&service(name)))
            .collect();
        for lease in leases {
            self.apply(&deregister(lease)).unwrap();
        }
    }

    fn dormancy(&self, name: &str) -> Command {
        Command::SetDormant(SetDormant {
            service: service(name),
            is_dormant: true,
            from: self.stored(name).revision(),
            at: change().at,
        })
    }

    fn abandon(&mut self, name: &str) {
        self.remove_all(name);
        self.apply(&self.dormancy(name)).unwrap();
    }
}

#[test]
fn dormancy_ends_a_rollout_at_any_step_without_marking_its_release() {
    for steps in 0..5 {
        let mut world = World::with(&[("v1", 4), ("bad", 4), ("v2", 4)]);
        world.shift(canary("bad", 100)).unwrap();
        world.rollback().unwrap();
        world.apply(&start(&[("s", "v2")])).unwrap();
        (0..steps).for_each(|_| world.apply_move(Move::Advance));
        world.apply_move(Move::Hold);

        world.abandon("s");
        assert_eq!(world.summary(), "taken over: v1=10000");
        assert_eq!(world.registry.rollouts().open().len(), 0);
        assert_eq!(world.stored("s").canary(), None);
        let restored = round_trip(&world.registry);
        assert!(restored.service(&service("s")).unwrap().is_dormant());

        for name in ["v1", "bad", "v2"] {
            world.add_instances("s", name, 4);
        }
        assert!(!world.stored("s").is_dormant());
        assert_eq!(world.groups("s"), "bad:ROLLED_BACK v1:ACTIVE v2:DARK");
        world.apply(&start(&[("s", "v2")])).unwrap();
    }
}

#[test]
fn dormancy_leaves_a_shipped_release_in_place() {
    let mut world = World::rolling_out();
    while world.rollout().is_live() {
        world.apply_move(Move::Advance);
    }

    world.abandon("s");
    assert_eq!(world.summary(), "completed: v2=10000");
    assert_eq!(world.registry.rollouts().open().len(), 0);
}

#[test]
fn other_services_in_the_rollout_only_go_back_to_a_running_control() {
    for (is_control_running, expected) in [(true, "v1=10000"), (false, "v1=9900 v2=100")] {
        let mut world = World::with(&[("v1", 2), ("v2", 2)]);
        world.register("t", "v1", "t-a");
        world.register("t", "v2", "t-b");
        world.apply(&start(&[("s", "v2"), ("t", "v2")])).unwrap();
        if !is_control_running {
            world.remove("t", &["t-a"]);
        }

        world.abandon("s");
        assert_eq!(world.summary(), "taken over: v1=10000");
        assert_eq!(world.weights("t"), expected);
        assert_eq!(world.stored("t").canary(), None);
        assert!(!world.stored("t").is_dormant());
    }
}

#[test]
fn decision_is_dropped_if_an_instance_registered_since() {
    let mut world = World::rolling_out();
    world.remove_all("s");
    let late = world.dormancy("s");
    world.register("s", "v1", "back");
    world.remove_all("s");

    world.apply(&late).unwrap();
    assert!(!world.stored("s").is_dormant());
    assert!(world.rollout().is_live());
}

#[test]
fn rollouts_without_instances_do_not_block_other_services() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for number in 0..LIVE_ROLLOUTS_MAX {
        let name = format!("preview{number}");
        for release in ["v1", "v2"] {
            world.register(&name, release, &format!("{name}-{release}"));
        }
        world.apply(&start(&[(&name, "v2")])).unwrap();
    }
    world.rejected(&start(&[("s", "v2")]));

    world.remove_all("preview0");
    world.apply(&start(&[("s", "v2")])).unwrap();
}
