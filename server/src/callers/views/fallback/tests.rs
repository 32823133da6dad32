//! Tests for fallback when instances are unavailable.

use trimtab_registry::destination::Level;
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::view::ServiceView;

use super::Coverage;
use super::testing::Catalog;

/// Returns the level and the groups receiving traffic, formatted as `group=weight:instances`.
fn serving_groups(view: &ServiceView) -> (Level, String) {
    let coverage = Coverage::new(view);
    let groups = coverage.groups.iter().filter(|group| group.weight > 0);
    let summary: Vec<String> = groups
        .map(|group| format!("{}={}:{}", group.name, group.weight, group.members.len()))
        .collect();
    (coverage.level, summary.join(" "))
}

fn summary(level: Level, groups: &str) -> (Level, String) {
    (level, groups.to_owned())
}

#[test]
fn groups_get_their_weights() {
    let mut catalog = Catalog::with(&[("v1", 3), ("v2", 1)]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=10000:3")
    );
    catalog.set_weights(&[("v1", 9_000), ("v2", 1_000)]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=9000:3 v2=1000:1")
    );
}

#[test]
fn share_of_a_group_without_ready_instances_goes_to_the_others() {
    let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1), ("v3", 1)]);
    catalog.set_weights(&[("v1", 5_000), ("v2", 2_000), ("v3", 3_000)]);
    catalog.suspect(&["v3-0"]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=5000:2 v2=2000:1")
    );
    catalog.declare("v2-0", DeclaredStatus::Draining);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=5000:2")
    );
}

#[test]
fn falls_back_to_standby_then_dark_if_policy_allows() {
    let mut catalog = Catalog::with(&[("v1", 2), ("v2", 3), ("v3", 1)]);
    catalog.set_weights(&[("v2", 10_000)]);
    for id in ["v2-0", "v2-1", "v2-2"] {
        catalog.declare(id, DeclaredStatus::Draining);
    }
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Standby, "v1=200:2")
    );
    for id in ["v1-0", "v1-1"] {
        catalog.declare(id, DeclaredStatus::Draining);
    }
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Dark, "v3=100:1")
    );
    catalog.set_policy(RoutePolicy {
        fallback: trimtab_registry::policy::FallbackPolicy::Standby,
        ..RoutePolicy::default()
    });
    assert_eq!(serving_groups(&catalog.view()), summary(Level::Nothing, ""));
}

#[test]
fn dark_groups_split_traffic_by_ready_capacity() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 3), ("v3", 2), ("v4", 1)]);
    catalog.deregister("v1-0");
    catalog.suspect(&["v3-0"]);
    catalog.declare("v4-0", DeclaredStatus::Starting);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Dark, "v2=300:3 v3=100:1")
    );
}

#[test]
fn release_keeps_traffic_when_three_instances_are_suspect() {
    for (instances, carrying) in [(2, "v2=300:3"), (3, "v1=10000:3")] {
        let mut catalog = Catalog::with(&[("v1", instances), ("v2", 3)]);
        let ids: Vec<String> = (0..instances)
            .map(|number| format!("v1-{number}"))
            .collect();
        catalog.suspect(&ids.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(serving_groups(&catalog.view()).1, carrying);
    }
}

#[test]
fn group_being_torn_down_is_used_last() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
    catalog.set_weights(&[("v2", 10_000)]);
    catalog.tear_down("v1");
    catalog.declare("v2-0", DeclaredStatus::Starting);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Retiring, "v1=100:1")
    );
}

#[test]
fn withdrawn_group_is_used_after_dark_groups() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    catalog.set_weights(&[("v2", 10_000)]);
    catalog.set_weights(&[("v1", 10_000)]);

    catalog.declare("v1-0", DeclaredStatus::Starting);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Dark, "v3=100:1")
    );

    catalog.declare("v3-0", DeclaredStatus::Starting);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Withdrawn, "v2=100:1")
    );
}

#[test]
fn suspects_receive_traffic_below_the_panic_threshold() {
    let mut catalog = Catalog::with(&[("v1", 4)]);
    catalog.suspect(&["v1-0", "v1-1"]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=10000:2")
    );
    catalog.suspect(&["v1-2"]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=10000:4")
    );
    catalog.suspect(&["v1-3"]);
    assert_eq!(
        serving_groups(&catalog.view()),
        summary(Level::Weighted, "v1=10000:4")
    );
}
