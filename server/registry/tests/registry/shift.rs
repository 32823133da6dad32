//! Tests for traffic shifts: the resulting weights and the guards that reject them.

use trimtab_registry::command::Change;
use trimtab_registry::event::Event;
use trimtab_registry::history::ChangeKind;
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::outcome::{Effect, Outcome};
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::rejection::{Missing, Rejection, Requirement, TooFewReady};
use trimtab_registry::revision::Revision;
use trimtab_registry::route::{BasisPoints, Weights};
use trimtab_registry::timestamp::Timestamp;

use crate::world::*;

fn too_few(rejection: Rejection) -> TooFewReady {
    match rejection {
        Rejection::TooFewReady(numbers) => *numbers,
        other => panic!("expected TooFewReady, got: {other}"),
    }
}

#[test]
fn even_canary_of_1_of_101_is_99_basis_points() {
    let mut world = World::with(&[("v41", 100), ("v42", 1)]);
    let routed = world.shift(even("v42")).unwrap();
    assert_eq!(world.weights("s"), "v41=9901 v42=99");
    assert_eq!(routed.changes[0].kind, ChangeKind::Canary);
    assert_eq!(world.groups("s"), "v41:ACTIVE v42:ACTIVE");
}

#[test]
fn even_canary_counts_ready_capacity() {
    let mut world = World::with(&[("v1", 57)]);
    let mut large = spec("v2", "large");
    large.capacity = capacity(300);
    world.apply(&register_spec("s", large)).unwrap();
    let mut starting = spec("v2", "starting");
    starting.status = DeclaredStatus::Starting;
    world.apply(&register_spec("s", starting)).unwrap();
    world.shift(even("v2")).unwrap();
    assert_eq!(world.weights("s"), "v1=9500 v2=500");
}

#[test]
fn even_canary_is_not_rejected_for_rounding() {
    // 1 of 202 is 49.5 basis points, which rounds up to slightly more than v2's share of capacity.
    let mut world = World::with(&[("v1", 201), ("v2", 1)]);
    world.shift(even("v2")).unwrap();
    assert_eq!(world.weights("s"), "v1=9950 v2=50");
}

#[test]
fn canary_preserves_the_proportions_of_other_groups() {
    let mut world = World::with(&[("v1", 30), ("v2", 30), ("v3", 30)]);
    world
        .shift(weights(&[("v1", 7_500), ("v2", 2_500)]))
        .unwrap();
    world.shift(canary("v3", 500)).unwrap();
    assert_eq!(world.weights("s"), "v1=7125 v2=2375 v3=500");
    world.shift(canary("v3", 1_000)).unwrap();
    assert_eq!(world.weights("s"), "v1=6750 v2=2250 v3=1000");
    let lower = world.shift(canary("v3", 500)).unwrap();
    assert!(lower.changes.is_empty());
    let routed = world.shift(canary("v3", 9_999)).unwrap();
    assert_eq!(world.weights("s"), "v1=1 v3=9999");
    assert!(
        routed.warnings[0].text.contains("group v2"),
        "{:?}",
        routed.warnings
    );
}

#[test]
fn rounding_gives_the_rest_to_the_largest_remainder() {
    let rest = |a: u32, share: u32| {
        let pairs = [(group("a"), a), (group("b"), 10_000 - a)];
        let share = BasisPoints::new(share).unwrap();
        let weights = Weights::new(pairs).unwrap();
        format_weights(&weights.with_share(&group("c"), share).unwrap())
    };
    // The exact values are 1999.4 and 7997.6, then 999.5 and 8995.5.
    assert_eq!(rest(2_000, 3), "a=1999 b=7998 c=3");
    assert_eq!(rest(1_000, 5), "a=1000 b=8995 c=5");
}

#[test]
fn canary_requires_another_active_group() {
    let mut world = World::with(&[("v1", 2)]);
    for target in [even("v1"), canary("v1", 500)] {
        assert!(world.shift(target).unwrap().changes.is_empty());
    }
    world.add_instances("s", "v2", 1);
    for id in ["v1-0", "v1-1"] {
        let lease = world.lease("s", id);
        world.apply(&suspect(vec![lease])).unwrap();
    }
    let rejection = world.rejected(&shift(vec![to("s", even("v2"))], change()));
    let expected = Rejection::NoOtherGroup {
        service: service("s"),
        group: group("v2"),
        requires_ready: true,
    };
    assert_eq!(rejection, expected);
}

#[test]
fn switch_moves_everything_at_one_revision() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    let routed = world.shift(switch("v2")).unwrap();
    assert_eq!(world.weights("s"), "v2=10000");
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE");
    assert_eq!(routed.effect, Effect::Changed);
    assert_eq!(routed.revision, world.registry.applied().revision());
    assert_eq!(world.events, vec![Event::ServiceChanged(service("s"))]);
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(
        (view.revision, view.route_revision),
        (routed.revision, routed.revision)
    );
    let recorded = &routed.changes[0];
    assert_eq!(recorded.kind, ChangeKind::Switch);
    assert_eq!(
        format_weights(&recorded.before.as_ref().unwrap().weights),
        "v1=10000"
    );
    assert_eq!(
        (recorded.author.actor.as_str(), recorded.reason.as_str()),
        ("ops", "release")
    );
}

#[test]
fn shift_to_the_current_route_is_a_no_op() {
    let mut world = World::with(&[("v1", 1)]);
    let routed = world.shift(switch("v1")).unwrap();
    assert_eq!(routed.effect, Effect::Unchanged);
    assert_eq!((routed.revision, routed.changes.len()), (Revision(1), 0));
    assert!(world.events.is_empty());

    let mut policy = to("s", switch("v1"));
    policy.policy = Some(RoutePolicy {
        fallback: FallbackPolicy::None,
        ..RoutePolicy::default()
    });
    let routed = world.routed(&shift(vec![policy], change())).unwrap();
    assert_eq!(routed.effect, Effect::Changed);
    // Later shifts preserve the policy.
    world.add_instances("s", "v2", 1);
    world.shift(switch("v2")).unwrap();
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(view.route.policy.fallback, FallbackPolicy::None);
}

#[test]
fn switch_requires_the_current_serving_capacity() {
    let mut world = World::with(&[("v1", 5), ("v2", 4)]);
    let command = shift(vec![to("s", switch("v2"))], change());
    let rejection = world.rejected(&command);
    assert_eq!(
        rejection.to_string(),
        "s v2 is not ready for 100% of traffic: 4 of 4 instances are ready (capacity 400), but \
         it needs a capacity of 500 (the service had 500 before this deploy). Start more instances"
    );
    let numbers = too_few(rejection);
    assert_eq!((numbers.ready, numbers.ready_capacity), (4, 400));
    let (needed, serving_capacity) = (500, 500);
    assert_eq!(
        numbers.needed,
        Requirement::Capacity {
            needed,
            serving_capacity
        }
    );

    world.register("s", "v2", "v2-4");
    world.apply(&command).unwrap();
}

#[test]
fn shift_needs_capacity_in_proportion_to_the_new_weight() {
    let mut world = World::with(&[("v1", 10), ("v2", 2)]);
    world
        .shift(weights(&[("v1", 8_000), ("v2", 2_000)]))
        .unwrap();
    let more = shift(
        vec![to("s", weights(&[("v1", 7_999), ("v2", 2_001)]))],
        change(),
    );
    assert_eq!(too_few(world.rejected(&more)).ready_capacity, 200);
    // Lowering a group's weight doesn't require it to add capacity.
    world
        .shift(weights(&[("v1", 9_000), ("v2", 1_000)]))
        .unwrap();
}

#[test]
fn even_split_does_not_double_the_required_capacity() {
    let mut world = World::with(&[("v1", 10), ("v2", 10)]);
    world
        .shift(weights(&[("v1", 5_000), ("v2", 5_000)]))
        .unwrap();
    world.shift(switch("v2")).unwrap();
    assert_eq!(world.weights("s"), "v2=10000");
}

#[test]
fn switch_requires_a_ready_instance_even_during_an_outage() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let leases = vec![world.lease("s", "v1-0"), world.lease("s", "v2-0")];
    world.apply(&suspect(leases)).unwrap();
    let numbers = too_few(world.rejected(&shift(vec![to("s", switch("v2"))], change())));
    assert_eq!(
        (numbers.ready, numbers.needed),
        (0, Requirement::Instances(1))
    );
}

#[test]
fn min_ready_is_only_suggested_where_it_would_help() {
    let mut world = World::with(&[("v1", 4), ("v2", 2), ("v3", 1)]);
    let switch_to_v2 = shift(vec![to("s", switch("v2"))], change());
    let rejection = world.rejected(&switch_to_v2);
    assert_eq!(rejection.overrides(), ["min_ready", "force"]);

    // Replacing the canary needs capacity in v1, which `min_ready` doesn't cover.
    world.shift(canary("v2", 5_000)).unwrap();
    let lease = world.lease("s", "v1-0");
    world.apply(&suspect(vec![lease])).unwrap();
    let replace = shift(vec![to("s", canary("v3", 100))], change());
    assert_eq!(world.rejected(&replace).overrides(), ["force"]);

    // No minimum is low enough for a group without a ready instance.
    let leases = vec![world.lease("s", "v2-0"), world.lease("s", "v2-1")];
    world.apply(&suspect(leases)).unwrap();
    assert_eq!(world.rejected(&switch_to_v2).overrides(), ["force"]);
}

#[test]
fn min_ready_checks_instance_count_instead_of_capacity() {
    let mut world = World::with(&[("v1", 9), ("v2", 2)]);
    let with = |min_ready| {
        let mut request = to("s", switch("v2"));
        request.min_ready = Some(min_ready);
        shift(vec![request], change())
    };
    let numbers = too_few(world.rejected(&with(3)));
    assert_eq!(
        (numbers.ready, numbers.needed),
        (2, Requirement::Instances(3))
    );
    world.apply(&with(2)).unwrap();

    // A `min_ready` of 0 is treated as 1, since a group needs a ready instance to serve traffic.
    let lease = world.lease("s", "v1-0");
    world.add_instances("s", "v3", 1);
    let v3 = world.lease("s", "v3-0");
    world.apply(&suspect(vec![lease, v3])).unwrap();
    let mut request = to("s", switch("v3"));
    request.min_ready = Some(0);
    let numbers = too_few(world.rejected(&shift(vec![request], change())));
    assert_eq!(numbers.needed, Requirement::Instances(1));
}

#[test]
fn force_overrides_the_guard_with_a_warning() {
    let mut world = World::with(&[("v1", 5), ("v2", 1)]);
    let command = shift(vec![to("s", switch("v2"))], forced());
    let routed = world.routed(&command).unwrap();
    assert_eq!(world.weights("s"), "v2=10000");
    assert!(
        routed.warnings[0].text.contains("needs a capacity of 500"),
        "{:?}",
        routed.warnings
    );
}

#[test]
fn shift_warns_about_unchanged_weight_without_ready_instances() {
    let mut world = World::with(&[("v1", 4), ("v2", 4), ("v3", 4)]);
    world
        .shift(weights(&[("v1", 5_000), ("v2", 5_000)]))
        .unwrap();
    let dead = (0..4)
        .map(|i| world.lease("s", &format!("v1-{i}")))
        .collect();
    world.apply(&suspect(dead)).unwrap();
    let routed = world
        .shift(weights(&[("v1", 5_000), ("v2", 4_000), ("v3", 1_000)]))
        .unwrap();
    assert_eq!(routed.warnings.len(), 1);
    assert!(
        routed.warnings[0]
            .text
            .starts_with("s v1 is not ready for 50%")
    );
}

#[test]
fn unknown_services_and_groups_are_rejected() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let rejection = world.rejected(&shift(vec![to("other", switch("v1"))], change()));
    let missing = Missing::Service(service("other"));
    assert_eq!(rejection, Rejection::NotFound(missing));
    for target in [
        switch("v9"),
        canary("v9", 1),
        weights(&[("v1", 1), ("v9", 9_999)]),
    ] {
        let rejection = world.rejected(&shift(vec![to("s", target)], forced()));
        assert_eq!(
            rejection.to_string(),
            "service s has no group v9 (known groups: v1, v2)"
        );
        assert!(matches!(
            rejection,
            Rejection::NotFound(Missing::Group { .. })
        ));
    }
}

#[test]
fn group_being_torn_down_gets_no_weight() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.apply(&teardown("s", "v2", change())).unwrap();
    let rejection = world.rejected(&shift(vec![to("s", switch("v2"))], forced()));
    assert!(matches!(rejection, Rejection::GroupRetiring { .. }));
}

#[test]
fn compare_and_set_uses_the_route_revision() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let expecting = |revision| {
        let mut request = to("s", switch("v2"));
        request.expected = Some(Revision(revision));
        shift(vec![request], change())
    };
    let rejection = world.rejected(&expecting(2));
    let (expected, current) = (Revision(2), Revision(1));
    let service = service("s");
    let mismatch = Rejection::RevisionMismatch {
        service,
        expected,
        current,
        last: "the first registration at revision 1".to_owned(),
    };
    assert_eq!(rejection, mismatch);
    world.apply(&expecting(1)).unwrap();
}

#[test]
fn several_services_shift_at_one_revision_or_not_at_all() {
    let mut world = World::default();
    for name in ["catalog", "cart"] {
        world.add_instances(name, "v1", 2);
        world.add_instances(name, "v2", 2);
    }
    let both = |cart: &str| {
        let shifts = vec![to("catalog", switch("v2")), to("cart", switch(cart))];
        shift(shifts, change())
    };
    let rejection = world.rejected(&both("v9"));
    assert!(rejection.to_string().contains("cart"), "{rejection}");
    assert_eq!(world.weights("catalog"), "v1=10000");

    let routed = world.routed(&both("v2")).unwrap();
    assert_eq!(routed.changes.len(), 2);
    assert_eq!(world.route_revision("catalog"), routed.revision);
    assert_eq!(world.route_revision("cart"), routed.revision);
}

#[test]
fn shift_requires_1_to_64_distinct_services() {
    let mut world = World::with(&[("v1", 1)]);
    let twice = vec![to("s", switch("v1")), to("s", switch("v1"))];
    let rejection = world.rejected(&shift(twice, change()));
    assert!(matches!(rejection, Rejection::Invalid(_)), "{rejection}");
    let none = world.rejected(&shift(vec![], change()));
    assert!(
        matches!(&none, Rejection::Invalid(invalid) if invalid.field == "shifts"),
        "{none}"
    );
    let many = (0..65)
        .map(|i| to(&format!("s{i}"), switch("v1")))
        .collect();
    world.rejected(&shift(many, change()));
}

#[test]
fn retry_returns_the_original_response() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let command = shift(vec![to("s", switch("v2"))], named("deploy-1"));
    let first = world.routed(&command).unwrap();
    world.shift(switch("v1")).unwrap();
    let again = world.routed(&command).unwrap();
    assert_eq!(again.effect, Effect::Replayed);
    assert_eq!(
        (again.revision, &again.changes),
        (first.revision, &first.changes)
    );
    assert_eq!(
        world.weights("s"),
        "v1=10000",
        "the change must not be applied twice"
    );
    assert!(world.events.is_empty());

    let other = rollback_all(&["s"], Undo::Group(None), named("deploy-1"));
    let rejection = world.rejected(&other);
    assert!(
        matches!(rejection, Rejection::RequestIdReused { .. }),
        "{rejection}"
    );
}

#[test]
fn dry_run_previews_the_change_without_applying_it() {
    let world = World::with(&[("v1", 1), ("v2", 1)]);
    let command = shift(vec![to("s", switch("v2"))], change());
    let Ok(Outcome::Shifted(planned)) = world.registry.plan(&command) else {
        panic!("the shift must be accepted");
    };
    assert_eq!(
        planned.revision,
        Revision(1),
        "should report the current route's revision"
    );
    assert_eq!(planned.changes[0].revision, Revision(0));
    assert_eq!(
        format_weights(&planned.changes[0].after.weights),
        "v2=10000"
    );
    assert_eq!(planned.effect, Effect::Changed);
    assert_eq!(world.weights("s"), "v1=10000");
}

#[test]
fn history_is_bounded() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for i in 0..150 {
        let name = if i % 2 == 0 { "v2" } else { "v1" };
        let change = Change {
            at: Timestamp::from_millis(i),
            ..redeployed()
        };
        world
            .apply(&shift(vec![to("s", switch(name))], change))
            .unwrap();
    }
    let found = world.registry.service(&service("s")).unwrap();
    let times: Vec<u64> = found
        .history()
        .map(|change| change.at.as_millis())
        .collect();
    assert_eq!((times.len(), times[0], times[99]), (100, 149, 50));
}
