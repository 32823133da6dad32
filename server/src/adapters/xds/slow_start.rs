//! Raises the share of new instances in steps (pure).
//!
//! The client crate does this in each caller. xDS clients get the weights of each step from their
//! replica, which counts from when it saw the change. All steps of a service are at multiples of a
//! tenth of the duration. So many new instances need no more snapshots than one.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::InstanceId;
use trimtab_registry::view::ServiceView;

/// The step at which an instance has its full share. The first step is 1.
pub(super) const STEPS: u32 = 10;

/// The new instances of one service.
#[derive(Debug, Default)]
pub(super) struct SlowStart {
    /// The newest view. Nothing in the first view is new, because its age is not known.
    view: Option<ServiceView>,
    /// When each new instance became READY.
    ready_since: BTreeMap<InstanceId, Duration>,
    /// The latest of these times.
    last_ready: Option<Duration>,
}

/// The times of the steps. It has the length of one step, in milliseconds. 0: no steps.
#[derive(Clone, Copy, Debug)]
struct Schedule(u64);

// === impl SlowStart ===

impl SlowStart {
    /// Notes the instances that are new in a view. Ignores a view that is not newer.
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

    /// The step of each instance that does not have its full share yet.
    pub(super) fn steps_at(&self, view: &ServiceView, now: Duration) -> BTreeMap<InstanceId, u32> {
        let schedule = Schedule::from_view(view);
        self.ready_since
            .iter()
            .map(|(id, since)| (id, schedule.step(*since, now)))
            .filter(|(_, step)| *step < STEPS)
            .map(|(id, step)| (id.clone(), step))
            .collect()
    }

    /// The time of the next step, if a share still rises.
    pub(super) fn next_step(&self, view: &ServiceView, now: Duration) -> Option<Duration> {
        Schedule::from_view(view).next(self.last_ready?, now)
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

/// Whether the instance could get calls in this view. A SUSPECT one that returns is not new.
fn has_served(view: &ServiceView, instance: &Instance) -> bool {
    view.instances.get(instance.id()).is_some_and(|previous| {
        matches!(previous.status(), Status::Ready | Status::Suspect)
            && previous.address() == instance.address()
    })
}

// === impl Schedule ===

impl Schedule {
    fn from_view(view: &ServiceView) -> Schedule {
        Schedule(view.effective_route().policy.slow_start.as_millis() / u64::from(STEPS))
    }

    /// The step of a share that rises `since` then. The first step lasts one to two lengths.
    fn step(self, since: Duration, now: Duration) -> u32 {
        let Some(elapsed_steps) = now.as_millis().checked_div(self.0.into()) else {
            return STEPS;
        };
        let elapsed_steps = elapsed_steps.saturating_sub(since.as_millis().div_ceil(self.0.into()));
        u32::try_from(elapsed_steps + 1).map_or(STEPS, |step| step.min(STEPS))
    }

    /// The next time at which shares change, unless this one is full.
    fn next(self, since: Duration, now: Duration) -> Option<Duration> {
        let elapsed_steps = u64::try_from(now.as_millis()).ok()?.checked_div(self.0)?;
        (self.step(since, now) < STEPS).then(|| Duration::from_millis((elapsed_steps + 1) * self.0))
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

    /// A service whose shares rise in 100 seconds, and its state.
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
    fn only_new_instances_start_slowly() {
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
