//! Refuses a shift that gives a group more calls than its ready instances can take.

use std::collections::BTreeMap;

use crate::model::command::{ServiceShift, Share, Target};
use crate::model::group::Tally;
use crate::model::instance::DeclaredStatus;
use crate::model::name::GroupName;
use crate::model::rejection::{Rejection, Requirement, TooFewReady};
use crate::model::route::{Route, WHOLE};
use crate::model::service::Service;

/// Checks that a group has enough ready capacity before it gets more weight.
pub(crate) struct CapacityGuard<'a> {
    service: &'a Service,
    tallies: &'a BTreeMap<GroupName, Tally>,
    /// The ready capacity that carries the traffic now.
    serving_capacity: u64,
}

impl<'a> CapacityGuard<'a> {
    /// Creates a guard that compares groups with the capacity that carries the
    /// traffic of `service` on its `current` route.
    ///
    /// If the route has a single group, this is the group's ready capacity.
    /// With several groups, two of them may run at full size and together have
    /// more capacity than the traffic needs. So the guard then uses the ready
    /// capacity of the last single group, if that is less.
    pub(crate) fn new(
        service: &'a Service,
        current: &Route,
        tallies: &'a BTreeMap<GroupName, Tally>,
    ) -> Self {
        let ready: u64 = current
            .weights
            .iter()
            .filter_map(|(group, _)| tallies.get(group))
            .map(|tally| tally.ready_capacity)
            .sum();
        let serving_capacity = match current.weights.only() {
            Some(_) => ready,
            None => service.baseline.map_or(ready, |baseline| {
                ready.min(service.after_scale_down(baseline))
            }),
        };

        Self {
            service,
            tallies,
            serving_capacity,
        }
    }

    /// Refuses a route in which a group gains weight without enough ready
    /// capacity. With `force`, and for groups that gain no weight, it returns a
    /// warning instead.
    pub(crate) fn check(
        &self,
        current: &Route,
        new: &Route,
        request: &ServiceShift,
        force: bool,
    ) -> Result<Vec<String>, Rejection> {
        let mut warnings = Vec::new();
        for (group, weight) in new.weights.iter() {
            let gains = weight > current.weights.get(group);
            let shortage = if gains {
                let even = is_even(&request.target, group);
                self.shortage(group, weight, request.min_ready, even)
            } else {
                // A group that gains no calls causes a warning only if it has no ready instance.
                self.shortage(group, weight, Some(1), false)
            };

            match shortage {
                Some(shortage) if gains && !force => {
                    return Err(Rejection::TooFewReady(Box::new(shortage)));
                }
                Some(shortage) => warnings.push(shortage.to_string()),
                None => {}
            }
        }
        Ok(warnings)
    }

    /// The ready instances or capacity that `group` lacks for `weight`. `None`
    /// if it has enough. An even share is computed from the ready capacities,
    /// so it only needs one ready instance.
    pub(crate) fn shortage(
        &self,
        group: &GroupName,
        weight: u32,
        min_ready: Option<u32>,
        even: bool,
    ) -> Option<TooFewReady> {
        let tally = self.tallies.get(group).copied().unwrap_or_default();
        let by_count =
            |needed: u32| (tally.ready < needed).then_some(Requirement::Instances(needed));
        let by_capacity = || {
            let share = u128::from(weight) * u128::from(self.serving_capacity);
            let needed = share.div_ceil(u128::from(WHOLE)) as u64;
            let serving_capacity = self.serving_capacity;
            (tally.ready_capacity < needed).then_some(Requirement::Capacity {
                needed,
                serving_capacity,
            })
        };

        let needed = match min_ready {
            Some(min) => by_count(min.max(1)),
            None if even => by_count(1),
            None => by_capacity().or_else(|| by_count(1)),
        };
        needed.map(|needed| self.describe(group, weight, tally, needed))
    }

    fn describe(
        &self,
        group: &GroupName,
        weight: u32,
        tally: Tally,
        needed: Requirement,
    ) -> TooFewReady {
        TooFewReady {
            service: self.service.name().clone(),
            group: group.clone(),
            weight,
            instances: tally.instances,
            ready: tally.ready,
            ready_capacity: tally.ready_capacity,
            needed,
        }
    }
}

impl Service {
    /// An earlier capacity, or the lower one to which the service was scaled since.
    ///
    /// A scale-down can be recognized only if one workload runs all groups, as a Rollout of Argo
    /// does. Such a workload has one size, for which its largest group stands. With several
    /// workloads, a smaller group may have lost instances that the load still needs.
    pub(crate) fn after_scale_down(&self, earlier: u64) -> u64 {
        let mut workload = None;
        let mut sizes = BTreeMap::<_, u64>::new();
        for instance in self
            .instances()
            .filter(|instance| instance.declared_status != DeclaredStatus::Draining)
        {
            let origin = instance
                .origin()
                .filter(|origin| !origin.workload.as_str().is_empty());
            let Some(origin) = origin else {
                return earlier;
            };

            let first_origin = *workload.get_or_insert(origin);
            if origin != first_origin {
                return earlier;
            }

            *sizes.entry(instance.group()).or_default() += u64::from(instance.capacity());
        }

        match sizes.values().max() {
            Some(largest) if sizes.len() > 1 => earlier.min(*largest),
            _ => earlier,
        }
    }

    /// Groups that have less than three quarters of the ready capacity that their share needs.
    /// Groups without ready capacity are left out.
    pub fn too_small_groups(&self) -> Vec<TooFewReady> {
        let Some(route) = self.route() else {
            return Vec::new();
        };

        let tallies = self.tally();
        let guard = CapacityGuard::new(self, route, &tallies);
        let shortages = route.weights.iter().filter_map(|(group, weight)| {
            let shortage = guard.shortage(group, weight, None, false)?;
            let ready = shortage.ready_capacity;
            let is_too_small = match shortage.needed {
                Requirement::Capacity { needed, .. } => ready > 0 && ready * 4 < needed * 3,
                Requirement::Instances(_) => false,
            };
            is_too_small.then_some(shortage)
        });
        shortages.collect()
    }
}

fn is_even(target: &Target, group: &GroupName) -> bool {
    matches!(target, Target::Canary { group: canary, share: Share::Even, .. } if canary == group)
}
