//! Raises the share of a new group slowly. Each caller counts from the moment at which it received
//! the view.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::view::{Group, GroupState, View};

/// The number of steps in which a share is raised.
const STEPS: u32 = 10;

/// The weights of a service's groups while new groups warm up.
#[derive(Debug, Default)]
pub(crate) struct WarmUp {
    current: Option<Current>,
}

#[derive(Debug)]
struct Current {
    /// The weight of each group before the warm-up, in basis points.
    before: Vec<(Arc<str>, u32)>,
    /// Groups whose share rises.
    groups: Vec<Arc<str>>,
    started: Instant,
    duration: Duration,
}

impl WarmUp {
    /// Call it when the view `next` replaces `current`. The first view starts no warm-up, as there
    /// are no earlier weights.
    pub(crate) fn apply_view(&mut self, current: &View, next: &View, now: Instant) {
        let before = self.weights(current, now);
        let has_weight = |name: &Arc<str>| {
            let mut groups = next.groups.iter();
            groups.any(|group| group.name == *name && group.weight > 0)
        };
        let goes_on =
            |current: &Current| current.step(now) < STEPS && current.groups.iter().all(has_weight);
        self.current = self.current.take().filter(goes_on);
        let duration = next.policy.warm_up;
        if self.current.is_some() || duration.is_zero() || before.iter().all(|entry| entry.1 == 0) {
            return;
        }
        // A group that had weight once gets its share at once, so that a rollback does not wait.
        let is_new = |name: &Arc<str>| {
            let mut groups = current.groups.iter().zip(&before);
            let group = groups.find(|(group, _)| group.name == *name);
            group.is_none_or(|(group, (_, weight))| group.state == GroupState::Dark && *weight == 0)
        };
        let names = next.groups.iter().map(|group| &group.name);
        let new = names.filter(|name| has_weight(name) && is_new(name));
        let groups: Vec<Arc<str>> = new.map(Arc::clone).collect();
        self.current = (!groups.is_empty()).then_some(Current {
            before,
            groups,
            started: now,
            duration,
        });
    }

    /// The weight of each group of the view now, in basis points.
    pub(crate) fn weights(&self, view: &View, now: Instant) -> Vec<(Arc<str>, u32)> {
        let current = self.active(now);
        let weight = |group: &Group| match current {
            Some(current) => current.weight(group, now),
            None => group.weight,
        };
        let groups = view.groups.iter();
        groups
            .map(|group| (Arc::clone(&group.name), weight(group)))
            .collect()
    }

    /// The time of the next change of the weights.
    pub(crate) fn next_step(&self, now: Instant) -> Option<Instant> {
        let current = self.active(now)?;
        let steps = current.duration * current.step(now) / STEPS;
        current.started.checked_add(steps)
    }

    /// Groups that do not have their full share yet.
    pub(crate) fn groups(&self, now: Instant) -> Vec<Arc<str>> {
        let current = self.active(now);
        current
            .map(|current| current.groups.clone())
            .unwrap_or_default()
    }

    fn active(&self, now: Instant) -> Option<&Current> {
        self.current
            .as_ref()
            .filter(|current| current.step(now) < STEPS)
    }
}

impl Current {
    /// The current step, from 1 at the start to [`STEPS`] when the warm-up is over.
    fn step(&self, now: Instant) -> u32 {
        let elapsed = now.saturating_duration_since(self.started).as_nanos();
        let steps = elapsed * u128::from(STEPS) / self.duration.as_nanos().max(1);
        let steps = u32::try_from(steps).unwrap_or(STEPS);
        steps.saturating_add(1).min(STEPS)
    }

    /// The weight at the current step, between the old and the new weight. A group with weight gets
    /// at least 1 basis point.
    fn weight(&self, group: &Group, now: Instant) -> u32 {
        if matches!(group.state, GroupState::Retiring | GroupState::RolledBack) {
            return group.weight;
        }
        let before = self.before.iter().find(|(name, _)| *name == group.name);
        let before = before.map_or(0, |(_, weight)| *weight);
        let step = self.step(now);
        let weight = (before * (STEPS - step) + group.weight * step) / STEPS;
        weight.max(u32::from(group.weight > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;

    fn view(weights: &[(&str, u32)]) -> View {
        let group = |(name, weight): &(&str, u32)| Group {
            name: (*name).into(),
            state: match weight {
                0 => GroupState::Dark,
                _ => GroupState::Active,
            },
            weight: *weight,
            instances: Vec::new(),
        };
        View {
            revision: 1,
            groups: weights.iter().map(group).collect(),
            policy: Policy {
                warm_up: Duration::from_secs(100),
                ..Policy::default()
            },
            ..View::default()
        }
    }

    fn weights(warm_up: &WarmUp, view: &View, now: Instant) -> Vec<u32> {
        warm_up
            .weights(view, now)
            .into_iter()
            .map(|(_, weight)| weight)
            .collect()
    }

    /// Creates the state of a caller that received `before` and then `after`.
    fn switched(before: &View, after: &View, now: Instant) -> WarmUp {
        let mut warm_up = WarmUp::default();
        warm_up.apply_view(&View::default(), before, now);
        warm_up.apply_view(before, after, now);
        warm_up
    }

    #[test]
    fn switch_raises_the_share_in_ten_steps() {
        let begun = Instant::now();
        let (before, after) = (
            view(&[("v1", 10_000), ("v2", 0)]),
            view(&[("v1", 0), ("v2", 10_000)]),
        );
        let warm_up = switched(&before, &after, begun);
        let mut now = begun;
        let mut seen = vec![weights(&warm_up, &after, now)[1]];
        while let Some(next) = warm_up.next_step(now) {
            assert_eq!(
                weights(&warm_up, &after, next - Duration::from_millis(1)),
                weights(&warm_up, &after, now)
            );
            now = next;
            let now = weights(&warm_up, &after, now);
            assert_eq!(now.iter().sum::<u32>(), 10_000);
            seen.push(now[1]);
        }
        assert_eq!(
            seen,
            [
                1_000, 2_000, 3_000, 4_000, 5_000, 6_000, 7_000, 8_000, 9_000, 10_000
            ]
        );
        assert_eq!(now - begun, Duration::from_secs(90));
    }

    #[test]
    fn first_view_starts_no_warm_up() {
        let now = Instant::now();
        let first = view(&[("v1", 5_000), ("v2", 5_000)]);
        let mut warm_up = WarmUp::default();
        warm_up.apply_view(&View::default(), &first, now);
        assert_eq!(weights(&warm_up, &first, now), [5_000, 5_000]);
        assert_eq!(warm_up.next_step(now), None);
    }

    #[test]
    fn rollback_ends_the_warm_up_and_a_raise_continues_it() {
        let begun = Instant::now();
        let before = view(&[("v1", 10_000), ("v2", 0)]);
        let canary = view(&[("v1", 9_000), ("v2", 1_000)]);
        let half_way = begun + Duration::from_secs(45);
        let mut warm_up = switched(&before, &canary, begun);
        assert_eq!(weights(&warm_up, &canary, half_way), [9_500, 500]);
        let raised = view(&[("v1", 5_000), ("v2", 5_000)]);
        warm_up.apply_view(&canary, &raised, half_way);
        assert_eq!(weights(&warm_up, &raised, half_way), [7_500, 2_500]);
        warm_up.apply_view(&raised, &before, half_way);
        assert_eq!(weights(&warm_up, &before, half_way), [10_000, 0]);
        assert_eq!(warm_up.next_step(half_way), None);
    }

    /// This also holds when the warm-up of the bad release is over.
    #[test]
    fn rollback_to_a_former_group_is_at_once() {
        let now = Instant::now();
        let mut bad = view(&[("v1", 0), ("v2", 10_000)]);
        bad.groups[0].state = GroupState::Standby;
        let good = view(&[("v1", 10_000), ("v2", 0)]);
        let warm_up = switched(&bad, &good, now);
        assert_eq!(weights(&warm_up, &good, now), [10_000, 0]);
        assert_eq!(warm_up.next_step(now), None);
    }

    #[test]
    fn small_share_is_not_rounded_to_0() {
        let begun = Instant::now();
        let before = view(&[("v0", 0), ("v1", 10_000), ("v2", 0)]);
        let after = view(&[("v0", 0), ("v1", 9_999), ("v2", 1)]);
        let warm_up = switched(&before, &after, begun);
        assert_eq!(weights(&warm_up, &after, begun), [0, 9_999, 1]);
    }

    #[test]
    fn view_with_the_same_weights_changes_nothing() {
        let begun = Instant::now();
        let (before, after) = (
            view(&[("v1", 10_000), ("v2", 0)]),
            view(&[("v1", 0), ("v2", 10_000)]),
        );
        let mut warm_up = switched(&before, &after, begun);
        let later = begun + Duration::from_secs(35);
        warm_up.apply_view(&after, &after, later);
        assert_eq!(weights(&warm_up, &after, later), [6_000, 4_000]);
    }
}
