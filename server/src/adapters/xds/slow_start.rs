//! Slow start for xDS clients, which ramps up traffic to new instances in steps.
//!
//! The client crate implements slow start in the caller. For xDS clients, the replica pushes new
//! weights at each step, timed from when it first saw the instance become ready. Steps are aligned
//! to multiples of a tenth of the slow-start duration, so instances that ramp up together share the
//! same snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::InstanceId;
use trimtab_registry::view::ServiceView;

/// The step at which an instance reaches full weight. Steps are numbered from 1.
pub(super) const STEPS: u32 = 10;

/// Tracks which of a service's instances are ramping up.
///
/// Points in time are `Duration`s since the replica started.
#[derive(Debug, Default)]
pub(super) struct SlowStart {
    /// The latest view, used to detect newly ready instances. Instances that were already in the
    /// first view received skip slow start, because their age is unknown.
    view: Option<ServiceView>,
    /// When each new instance became ready.
    ready_since: BTreeMap<InstanceId, Duration>,
    /// The most recent time in `ready_since`.
    last_ready: Option<Duration>,
}

/// The timing of a service's slow-start steps.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    /// The length of each step, or 0 if slow start is disabled.
    step_millis: u64,
}

// === impl SlowStart ===

impl SlowStart {
    /// Records the instances that became ready in `next`. Stale and duplicate views are ignored.
    pub(super) fn track(&mut self, next: &ServiceView, now: Duration) {
        if self
            .view
            .as_ref()
            .is_some_and(|view| view.revision >= next.revision)
        {
            return;
        }
        if let Some(current) = self.view.replace(next.clone()) {
            self.track_instances(&current, next, now);
        }
    }

    /// Returns the current step of each instance that is still ramping up.
    pub(super) fn steps_at(&self, view: &ServiceView, now: Duration) -> BTreeMap<InstanceId, u32> {
        let schedule = Schedule::from_view(view);
        self.ready_since
            .iter()
            .map(|(id, since)| (id, schedule.step(*since, now)))
            .filter(|(_, step)| *step < STEPS)
            .map(|(id, step)| (id.clone(), step))
            .collect()
    }

    /// Returns when the next step begins, or `None` if no instance is ramping up.
    pub(super) fn next_step(&self, view: &ServiceView, now: Duration) -> Option<Duration> {
        Schedule::from_view(view).next_boundary(self.last_ready?, now)
    }

    fn track_instances(&mut self, current: &ServiceView, next: &ServiceView, now: Duration) {
        let schedule = Schedule::from_view(current);
        self.ready_since.retain(|id, since| {
            schedule.step(*since, now) < STEPS && next.instances.get(id).is_some()
        });

        if next.effective_route().policy.slow_start.as_millis() > 0 {
            for instance in next.instances.iter() {
                if instance.status() == Status::Ready && !has_served(current, instance) {
                    self.ready_since.insert(instance.id().clone(), now);
                }
            }
        }

        self.last_ready = self.ready_since.values().copied().max();
    }
}

/// Returns whether the instance was already serving in `view`. Recovering from being suspect
/// doesn't restart slow start.
fn has_served(view: &ServiceView, instance: &Instance) -> bool {
    view.instances.get(instance.id()).is_some_and(|previous| {
        matches!(previous.status(), Status::Ready | Status::Suspect)
            && previous.address() == instance.address()
    })
}

// === impl Schedule ===

impl Schedule {
    fn from_view(view: &ServiceView) -> Schedule {
        let slow_start = view.effective_route().policy.slow_start;
        Schedule {
            step_millis: slow_start.as_millis() / u64::from(STEPS),
        }
    }

    /// Returns the current step for an instance that became ready at `since`.
    ///
    /// All instances share the same step boundaries. An instance usually becomes ready between two
    /// boundaries, so its first step lasts up to twice as long as the others.
    fn step(self, since: Duration, now: Duration) -> u32 {
        if self.step_millis == 0 {
            return STEPS;
        }

        let step_millis = u128::from(self.step_millis);
        let first_boundary = since.as_millis().div_ceil(step_millis);
        let latest_boundary = now.as_millis() / step_millis;
        let elapsed_steps = latest_boundary.saturating_sub(first_boundary);
        u32::try_from(elapsed_steps + 1).map_or(STEPS, |step| step.min(STEPS))
    }

    /// Returns the next step boundary, or `None` if the ramp that began at `since` is complete.
    fn next_boundary(self, since: Duration, now: Duration) -> Option<Duration> {
        if self.step(since, now) >= STEPS {
            return None;
        }

        let now_millis = u64::try_from(now.as_millis()).ok()?;
        let latest_boundary = now_millis.checked_div(self.step_millis)?;
        Some(Duration::from_millis(
            (latest_boundary + 1) * self.step_millis,
        ))
    }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::policy::{RoutePolicy, Span};

    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns a service with a 100-second slow start, along with its tracker.
    fn service() -> (Catalog, SlowStart) {
        let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1)]);
        let duration = Span::from_millis("duration", 100_000).expect("valid");
        catalog.set_policy(RoutePolicy {
            slow_start: duration,
            ..RoutePolicy::default()
        });
        let mut slow_start = SlowStart::default();
        slow_start.track(&catalog.view(), at(0));
        (catalog, slow_start)
    }

    #[test]
    fn slow_start_only_applies_to_new_instances() {
        let (mut catalog, mut slow_start) = service();
        catalog.register("v1", "new", "127.0.0.1:5000", "z1", 100);
        let view = catalog.view();
        slow_start.track(&view, at(13));
        let steps = |seconds| Vec::from_iter(slow_start.steps_at(&view, at(seconds)).into_values());
        assert_eq!([13, 29, 30, 109].map(steps), [[1], [1], [2], [9]]);
        assert!(steps(110).is_empty());
        assert_eq!(slow_start.next_step(&view, at(109)), Some(at(110)));
        assert_eq!(slow_start.next_step(&view, at(110)), None);
    }
}
