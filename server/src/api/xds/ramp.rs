//! Raises the share of new groups (warm-up) and of new instances (slow start) in steps (pure).
//!
//! The client crate does this in each caller. xDS clients get the weights of each step from their
//! replica, which counts from when it saw the change. All steps of a service are at multiples of a
//! tenth of the duration. So many new instances need no more snapshots than one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::route::{Route, WHOLE, Weights};
use trimtab_registry::view::ServiceView;

/// The step at which a group or instance has its full share. The first step is 1.
pub(super) const STEPS: u32 = 10;

/// The new groups and instances of one service.
#[derive(Debug, Default)]
pub(super) struct Ramp {
    /// The newest view. Nothing in the first view is new, because its age is not known.
    view: Option<ServiceView>,
    warm_up: Option<WarmUp>,
    /// When each new instance became READY.
    ready_since: BTreeMap<InstanceId, Duration>,
    /// The latest of these times.
    last_ready: Option<Duration>,
}

#[derive(Debug)]
struct WarmUp {
    since: Duration,
    /// The route that callers used before.
    before: Arc<Route>,
    new_groups: Vec<GroupName>,
}

/// The times of the steps. It has the length of one step, in milliseconds. 0: no steps.
#[derive(Clone, Copy, Debug)]
struct Schedule(u64);

// === impl Ramp ===

impl Ramp {
    /// Notes the groups and instances that are new in a view. Ignores a view that is not newer.
    pub(super) fn follow(&mut self, next: &ServiceView, now: Duration) {
        if (self.view.as_ref()).is_some_and(|view| view.revision >= next.revision) {
            return;
        }
        if let Some(current) = self.view.replace(next.clone()) {
            self.follow_groups(&current, next, now);
            self.follow_instances(&current, next, now);
        }
    }

    /// The view with the weights of the groups at this time.
    pub(super) fn view_at(&self, view: &ServiceView, now: Duration) -> ServiceView {
        ServiceView {
            route: self.route_at(view, now),
            fallback_route: None,
            ..view.clone()
        }
    }

    /// The step of each instance that does not have its full share yet.
    pub(super) fn steps_at(&self, view: &ServiceView, now: Duration) -> BTreeMap<InstanceId, u32> {
        let schedule = Schedule::of_instances(view);
        let steps = (self.ready_since.iter()).map(|(id, since)| (id, schedule.step(*since, now)));
        let rising = steps.filter(|(_, step)| *step < STEPS);
        rising.map(|(id, step)| (id.clone(), step)).collect()
    }

    /// The time of the next step, if a share still rises.
    pub(super) fn next_step(&self, view: &ServiceView, now: Duration) -> Option<Duration> {
        let of_groups = (self.warm_up.as_ref())
            .and_then(|warm_up| Schedule::of_groups(view).next(warm_up.since, now));
        let of_instances =
            (self.last_ready).and_then(|since| Schedule::of_instances(view).next(since, now));
        of_groups.into_iter().chain(of_instances).min()
    }

    fn follow_groups(&mut self, current: &ServiceView, next: &ServiceView, now: Duration) {
        let before = self.route_at(current, now);
        let weights = &next.effective_route().weights;
        // It ends when a new group loses its weight, so that a rollback does not wait.
        self.warm_up.take_if(|warm_up| {
            Schedule::of_groups(current).step(warm_up.since, now) == STEPS
                || (warm_up.new_groups.iter()).any(|group| weights.get(group) == 0)
        });
        // After a loss of data, the true route replaces that of the first registration. It must
        // apply at once. That first route has no warm-up.
        if self.warm_up.is_some() || before.policy.warm_up.as_millis() == 0 {
            return;
        }
        let is_new = |group: &&GroupName| {
            before.weights.get(group) == 0
                && state(current, group).is_none_or(|state| state == GroupState::Dark)
        };
        let new_groups = weights.iter().map(|(group, _)| group).filter(is_new);
        let new_groups: Vec<GroupName> = new_groups.cloned().collect();
        self.warm_up = (!new_groups.is_empty()).then_some(WarmUp {
            since: now,
            before,
            new_groups,
        });
    }

    fn follow_instances(&mut self, current: &ServiceView, next: &ServiceView, now: Duration) {
        let schedule = Schedule::of_instances(current);
        self.ready_since.retain(|id, since| {
            schedule.step(*since, now) < STEPS && next.instances.get(id).is_some()
        });
        if next.effective_route().policy.slow_start.as_millis() > 0 {
            let ready =
                (next.instances.iter()).filter(|instance| instance.status() == Status::Ready);
            let new = ready.filter(|instance| !has_served(current, instance));
            self.ready_since
                .extend(new.map(|instance| (instance.id().clone(), now)));
        }
        self.last_ready = self.ready_since.values().copied().max();
    }

    fn route_at(&self, view: &ServiceView, now: Duration) -> Arc<Route> {
        let between = self.warm_up.as_ref().and_then(|warm_up| {
            let step = Schedule::of_groups(view).step(warm_up.since, now);
            route_between(&warm_up.before, view, step)
        });
        between.map_or_else(|| Arc::clone(view.effective_route()), Arc::new)
    }
}

/// The route at a step from `before` to that of the view. Only a standby group keeps a part of
/// its weight: not one that was rolled back or is torn down.
fn route_between(before: &Route, view: &ServiceView, step: u32) -> Option<Route> {
    let after = view.effective_route();
    let may_keep = |group: &&GroupName| {
        after.weights.get(group) == 0 && state(view, group) == Some(GroupState::Standby)
    };
    let groups = (after.bucket_order.iter()).chain(before.bucket_order.iter().filter(may_keep));
    let mut shares: Vec<(GroupName, u32)> = groups
        .map(|group| {
            let (old, new) = (before.weights.get(group), after.weights.get(group));
            (group.clone(), old * (STEPS - step) + new * step)
        })
        .collect();
    let sum: u32 = shares.iter().map(|(_, share)| share).sum();
    for (_, share) in &mut shares {
        *share = (*share * WHOLE).checked_div(sum)?;
    }
    shares.retain(|(_, share)| *share > 0);
    let rest = WHOLE - shares.iter().map(|(_, share)| share).sum::<u32>();
    shares.last_mut()?.1 += rest;
    Some(Route {
        bucket_order: shares.iter().map(|(group, _)| group.clone()).collect(),
        weights: Weights::new(shares).ok()?,
        ..Route::clone(after)
    })
}

fn state(view: &ServiceView, group: &GroupName) -> Option<GroupState> {
    let found = view.groups.iter().find(|(name, _)| name == group);
    found.map(|(_, state)| *state)
}

/// Whether the instance could get calls in this view. A SUSPECT one that returns is not new.
fn has_served(view: &ServiceView, instance: &Instance) -> bool {
    view.instances.get(instance.id()).is_some_and(|earlier| {
        matches!(earlier.status(), Status::Ready | Status::Suspect)
            && earlier.address() == instance.address()
    })
}

// === impl Schedule ===

impl Schedule {
    fn of_groups(view: &ServiceView) -> Schedule {
        Schedule(view.effective_route().policy.warm_up.as_millis() / u64::from(STEPS))
    }

    fn of_instances(view: &ServiceView) -> Schedule {
        Schedule(view.effective_route().policy.slow_start.as_millis() / u64::from(STEPS))
    }

    /// The step of a share that rises `since` then. The first step lasts one to two lengths.
    fn step(self, since: Duration, now: Duration) -> u32 {
        let Some(passed) = now.as_millis().checked_div(self.0.into()) else {
            return STEPS;
        };
        let passed = passed.saturating_sub(since.as_millis().div_ceil(self.0.into()));
        u32::try_from(passed + 1).map_or(STEPS, |step| step.min(STEPS))
    }

    /// The next time at which shares change, unless this one is full.
    fn next(self, since: Duration, now: Duration) -> Option<Duration> {
        let passed = u64::try_from(now.as_millis()).ok()?.checked_div(self.0)?;
        (self.step(since, now) < STEPS).then(|| Duration::from_millis((passed + 1) * self.0))
    }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::policy::{RoutePolicy, Span};

    use super::*;
    use crate::views::fallback::testing::Catalog;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A service whose shares rise in 100 seconds, and a ramp that has seen it.
    fn service() -> (Catalog, Ramp) {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        let duration = Span::from_millis("duration", 100_000).expect("valid");
        catalog.set_policy(RoutePolicy {
            warm_up: duration,
            slow_start: duration,
            ..RoutePolicy::default()
        });
        let mut ramp = Ramp::default();
        ramp.follow(&catalog.view(), at(0));
        (catalog, ramp)
    }

    /// The groups and their buckets.
    fn buckets(ramp: &mut Ramp, catalog: &Catalog, seconds: u64) -> String {
        ramp.follow(&catalog.view(), at(seconds));
        let view = ramp.view_at(&catalog.view(), at(seconds));
        let buckets = view.route.buckets();
        let buckets = buckets.map(|(group, range)| format!("{group} {range:?}"));
        buckets.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn new_group_rises_in_steps_and_a_group_that_had_weight_returns_at_once() {
        let (mut catalog, mut ramp) = service();
        catalog.weigh(&[("v2", 10_000)]);
        for (seconds, expected, next) in [
            (10, "v2 0..1000, v1 1000..10000", Some(20)),
            (55, "v2 0..5000, v1 5000..10000", Some(60)),
            (100, "v2 0..10000", None),
        ] {
            assert_eq!(buckets(&mut ramp, &catalog, seconds), expected);
            assert_eq!(ramp.next_step(&catalog.view(), at(seconds)), next.map(at));
        }
        catalog.weigh(&[("v1", 10_000)]);
        assert_eq!(buckets(&mut ramp, &catalog, 110), "v1 0..10000");
    }

    #[test]
    fn rollback_and_teardown_do_not_wait_for_the_warm_up() {
        let (mut catalog, mut ramp) = service();
        catalog.weigh(&[("v1", 5_000), ("v2", 5_000)]);
        assert_eq!(buckets(&mut ramp, &catalog, 10), "v2 0..500, v1 500..10000");
        catalog.roll_back("v2");
        assert_eq!(buckets(&mut ramp, &catalog, 11), "v1 0..10000");

        let (mut catalog, mut ramp) = service();
        catalog.weigh(&[("v2", 10_000)]);
        ramp.follow(&catalog.view(), at(10));
        catalog.tear_down("v1");
        assert_eq!(buckets(&mut ramp, &catalog, 11), "v2 0..10000");
    }

    #[test]
    fn only_new_instances_start_slowly() {
        let (mut catalog, mut ramp) = service();
        catalog.register("v1", "new", "127.0.0.1:5000", "z1", 100);
        let view = catalog.view();
        ramp.follow(&view, at(13));
        let steps = |seconds| Vec::from_iter(ramp.steps_at(&view, at(seconds)).into_values());
        assert_eq!([13, 29, 30, 109].map(steps), [[1], [1], [2], [9]]);
        assert!(steps(110).is_empty());
        assert_eq!(ramp.next_step(&view, at(109)), Some(at(110)));
        assert_eq!(ramp.next_step(&view, at(110)), None);
    }
}
