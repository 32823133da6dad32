//! Gradually ramps up traffic to new instances.
//!
//! Each caller starts the ramp when it first sees the instance become ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::view::{InstanceStatus, View};

/// Number of steps in the ramp.
pub(crate) const STEPS: u32 = 10;

/// Tracks the instances that are still ramping up.
#[derive(Debug, Default)]
pub(crate) struct SlowStart {
    duration: Duration,
    /// Keyed by instance ID.
    ramps: BTreeMap<Arc<str>, Ramp>,
}

#[derive(Debug)]
struct Ramp {
    started_at: Instant,
    /// The current step, in `1..STEPS`.
    step: u32,
}

impl SlowStart {
    /// Starts a ramp for each instance that became ready between `current` and `next`.
    ///
    /// Instances in the first view skip slow start, because their age is unknown.
    pub(crate) fn apply_view(&mut self, current: &View, next: &View, now: Instant) {
        self.duration = next.policy.slow_start;
        if self.duration.is_zero() || current.groups.is_empty() {
            self.ramps.clear();
            return;
        }

        let already_serving: BTreeSet<(&str, &str)> = current
            .instances()
            .filter(|instance| instance.status.accepts_requests())
            .map(|instance| (&*instance.id, &*instance.address))
            .collect();

        let mut previous = std::mem::take(&mut self.ramps);
        for instance in next.instances() {
            let is_new = instance.status == InstanceStatus::Ready
                && !already_serving.contains(&(&*instance.id, &*instance.address));
            let ramp = if is_new {
                Some(Ramp {
                    started_at: now,
                    step: 1,
                })
            } else {
                previous.remove(&instance.id)
            };
            if let Some(ramp) = ramp {
                self.ramps.insert(Arc::clone(&instance.id), ramp);
            }
        }
    }

    /// Advances every ramp to `now`, returning `true` if any step changed.
    pub(crate) fn advance(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        self.ramps.retain(|_, ramp| {
            while ramp.step < STEPS && ramp.next_step(self.duration) <= now {
                ramp.step += 1;
                has_changed = true;
            }
            ramp.step < STEPS
        });
        has_changed
    }

    /// Returns when the next step is due.
    pub(crate) fn next_step(&self) -> Option<Instant> {
        self.ramps
            .values()
            .map(|ramp| ramp.next_step(self.duration))
            .min()
    }

    /// Returns an instance's current step, from 1 to [`STEPS`] (full traffic).
    pub(crate) fn step(&self, id: &str) -> u32 {
        self.ramps.get(id).map_or(STEPS, |ramp| ramp.step)
    }
}

impl Ramp {
    fn next_step(&self, duration: Duration) -> Instant {
        self.started_at + duration * self.step / STEPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::pick_endpoint::pick;
    use crate::balance::test_support::{FakeConnection, endpoint_set, rng};
    use crate::policy::{Balancing, Policy};
    use crate::sticky::Affinity;
    use crate::view::{Group, GroupState, Instance};
    use InstanceStatus::{Ready, Starting, Suspect};

    const DURATION: Duration = Duration::from_secs(100);

    fn view(balancing: Balancing, instances: &[(&str, InstanceStatus)]) -> Arc<View> {
        let instance = |(id, status): &(&str, InstanceStatus)| Instance {
            id: (*id).into(),
            address: format!("{id}:80").into(),
            zone: "".into(),
            capacity: 100,
            metadata: Arc::default(),
            status: *status,
            tls_identity: None,
        };
        Arc::new(View {
            revision: 1,
            groups: vec![Group {
                name: "v1".into(),
                state: GroupState::Active,
                weight: 10_000,
                instances: instances.iter().map(instance).collect(),
            }],
            policy: Policy {
                balancing,
                slow_start: DURATION,
                ..Policy::default()
            },
            ..View::default()
        })
    }

    #[test]
    fn share_of_a_new_instance_rises_in_ten_steps() {
        for balancing in [Balancing::RoundRobin, Balancing::LeastLoaded] {
            let (started, rng) = (Instant::now(), &mut rng());
            let mut set = endpoint_set("", started);
            for status in [Starting, Ready] {
                let view = view(balancing, &[("new", status), ("old", Ready)]);
                set.apply_view(view, Some(1), started, FakeConnection::connected);
            }
            for step in 1..=STEPS {
                let now = started + DURATION * (step - 1) / STEPS;
                let has_stepped = set.tick(now, FakeConnection::connected, rng);
                assert_eq!(has_stepped, step > 1, "{step}");
                let picker = set.picker(now, rng);
                let to_new = (0..4_000).filter(|_| {
                    let picked = pick(&picker, &mut None, &[], &Affinity::default(), now, rng);
                    &*picked.unwrap().0.id == "new"
                });
                let share = to_new.count() as f64 / 4_000.0;
                let expected = f64::from(step) / f64::from(step + STEPS);
                assert!(
                    (share - expected).abs() < 0.03,
                    "{balancing} {step} {share}"
                );
            }
        }
    }

    #[test]
    fn initial_and_previously_suspect_instances_skip_slow_start() {
        let of = |status| view(Balancing::RoundRobin, &[("a", status)]);
        let mut slow_start = SlowStart::default();
        slow_start.apply_view(&View::default(), &of(Ready), Instant::now());
        slow_start.apply_view(&of(Suspect), &of(Ready), Instant::now());
        assert_eq!(
            (slow_start.step("a"), slow_start.next_step()),
            (STEPS, None)
        );
    }
}
