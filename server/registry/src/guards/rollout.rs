//! What a live rollout forbids, and the capacity that its steps need.

use crate::guards::capacity::CapacityGuard;
use crate::model::command::{ServiceShift, Target};
use crate::model::instance::{Capacity, Status};
use crate::model::name::{GroupName, ServiceName};
use crate::model::rejection::{DeployRejection, Rejection, Requirement, RolloutRejection, percent};
use crate::model::rollout::{Canary, Cause, Finding, Rollout, SAFE_SHARE_MAX};
use crate::model::route::{Route, WHOLE};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// The canary of the live rollout of a service.
    pub fn live_canary(&self, service: &ServiceName) -> Option<&Canary> {
        self.rollouts.live(service)?.canary(service)
    }

    /// Refuses other changes of weights during a rollout. A switch away from the canary is a
    /// repair, so it passes. A bake has its own rule: see [`Self::check_bake_passed`].
    pub(crate) fn check_shift_in_rollout(
        &self,
        request: &ServiceShift,
    ) -> Result<(), RolloutRejection> {
        let rollout = self
            .rollouts
            .live(&request.service)
            .filter(|live| !live.is_bake());
        let canary = rollout.and_then(|rollout| rollout.canary(&request.service));
        match (canary, &request.target) {
            (None, _) | (_, Target::Keep) => Ok(()),
            (Some(canary), Target::SwitchTo(group)) if *group != canary.group => Ok(()),
            (Some(canary), _) => Err(live_rollout_rejection(canary)),
        }
    }

    /// Refuses a rollback that gives the canary more calls. An operator may name the control as the
    /// release to return to, and not as the one to take back.
    pub(crate) fn check_rollback_in_rollout(
        &self,
        service: &Service,
        new: &Route,
    ) -> Result<(), RolloutRejection> {
        match self.live_canary(service.name()) {
            Some(canary) if new.weights.get(&canary.group) > service.weight(&canary.group) => {
                Err(RolloutRejection::RaisesCanary {
                    service: canary.service.clone(),
                    canary: canary.group.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Refuses the teardown of a group that has calls in a rollout, or may get them back.
    pub(crate) fn check_teardown_in_rollout(
        &self,
        service: &Service,
        group: &GroupName,
    ) -> Result<(), Rejection> {
        let name = service.name();
        let Some((rollout, canary)) = self.rollouts.live(name).zip(self.live_canary(name)) else {
            return Ok(());
        };
        if service.weight(group) == 0 && !canary.controls.contains(group) {
            return Ok(());
        }

        if rollout.is_bake() {
            let rejection = DeployRejection::Baking {
                service: name.clone(),
                canary: canary.group.clone(),
                state: rollout.state.to_string(),
            };
            return Err(rejection.into());
        }
        Err(live_rollout_rejection(canary).into())
    }

    /// Checks that all groups have enough ready capacity for a step of a rollout. The error names
    /// the first group that is too small.
    pub(crate) fn check_capacity(&self, rollout: &Rollout, step: u32) -> Result<(), Finding> {
        let share = rollout.plan.share(step);
        for canary in &rollout.canaries {
            let Some(service) = self.service(&canary.service) else {
                continue;
            };

            // A return after a step back takes calls from the controls, so it needs no check of
            // their size.
            let is_return = rollout.has_shipped || Some(step) <= rollout.stepped_back_from;
            if !is_return && Some(step) > rollout.step {
                service.check_control_running(canary)?;
            }
            // A bake only returns to a share that the operator chose for the instances it has.
            let needs_equal_load = step == rollout.plan.bake_step() && !rollout.is_bake();
            service.check_canary(canary, share, needs_equal_load)?;
            if share > SAFE_SHARE_MAX && !is_return {
                service.check_control(canary)?;
            }
        }
        Ok(())
    }
}

impl Service {
    /// Rejects analyzing a release that shares traffic with a newer one. A step back would send its
    /// traffic to a release that was never analyzed.
    pub(crate) fn check_no_newer_control(&self, group: &GroupName) -> Result<(), RolloutRejection> {
        match self.newer_active_release(group) {
            Some(newer) if self.weight(group) > 0 => Err(RolloutRejection::NewerControl {
                service: self.name().clone(),
                group: group.clone(),
                newer: newer.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the controls can take all calls back: they have three quarters of the ready
    /// capacity that they had before the rollout.
    ///
    /// # Errors
    /// The controls have less ready capacity, or none.
    pub fn check_control(&self, canary: &Canary) -> Result<(), Finding> {
        let ready = self.capacity_of(&canary.controls);
        let before = self.after_scale_down(canary.control_capacity);
        let needed = before - before / 4;
        if ready > 0 && ready >= needed {
            return Ok(());
        }

        let problem = match ready {
            0 => "it has no ready instance".to_owned(),
            _ => format!("its ready capacity is {ready}, and was {before} before the rollout"),
        };
        let control = canary.control_names();
        let service = &canary.service;
        let capacity_advice = self.capacity_advice(&canary.controls, needed);
        let message = format!(
            "{control} of service {service} cannot take all calls back: {problem}. {capacity_advice}"
        );
        Err(Finding::new(Cause::ControlTooSmall, message))
    }

    /// Checks that a control has a ready instance. Otherwise the canary would get all calls at any
    /// weight, and nothing could be compared with it.
    ///
    /// # Errors
    /// No control has a ready instance.
    pub fn check_control_running(&self, canary: &Canary) -> Result<(), Finding> {
        if self.capacity_of(&canary.controls) > 0 {
            return Ok(());
        }

        let Canary { service, group, .. } = canary;
        let control = canary.control_names();
        let message = format!(
            "{control} of service {service} has no ready instance, so {group} cannot be compared with \
             it. Start instances of {control}. If {group} is the repair, promote it to all calls"
        );
        Err(Finding::new(Cause::ControlTooSmall, message))
    }

    /// Says how many instances some groups lack for a ready capacity.
    fn capacity_advice(&self, groups: &[GroupName], needed: u64) -> String {
        let instance_capacity = self
            .instances()
            .find(|instance| groups.contains(instance.group()))
            .map_or(Capacity::default().get(), |instance| instance.capacity());
        let shortfall = needed.saturating_sub(self.capacity_of(groups));
        let missing = match shortfall.div_ceil(instance_capacity.into()) {
            0 | 1 => "1 ready instance is".to_owned(),
            count => format!("{count} ready instances are"),
        };

        let mut starting = self.instances().filter(|instance| {
            groups.contains(instance.group()) && instance.status() == Status::Starting
        });
        if let Some(problem) = starting.find_map(|instance| instance.problem()) {
            return format!("{missing} missing. {problem}");
        }
        format!(
            "{missing} missing. An autoscaler that follows the load adds none, so fix the size of \
             both releases during a rollout"
        )
    }

    /// The ready capacity of some groups.
    pub fn capacity_of(&self, groups: &[GroupName]) -> u64 {
        let tallies = self.tally();
        let tallies = groups.iter().filter_map(|group| tallies.get(group));
        tallies.map(|tally| tally.ready_capacity).sum()
    }

    /// Checks that a canary has enough ready capacity for `share`, in parts per 10,000.
    fn check_canary(
        &self,
        canary: &Canary,
        share: u32,
        needs_equal_load: bool,
    ) -> Result<(), Finding> {
        let too_small = |message: String, needed| {
            let capacity_advice = self.capacity_advice(std::slice::from_ref(&canary.group), needed);
            Err(Finding::new(
                Cause::CanaryTooSmall,
                format!("{message}. {capacity_advice}"),
            ))
        };

        // The bake compares latencies, so the instances of both sides must have about the same
        // load. The load is equal if the canary has the capacity `control * share / rest`. Nine
        // tenths of that are accepted.
        let control = self.capacity_of(&canary.controls);
        let rest = u64::from(WHOLE.saturating_sub(share)).max(1);
        let needed = (control * u64::from(share) * 9).div_ceil(rest * 10);
        let ready = self.capacity_of(std::slice::from_ref(&canary.group));
        if needs_equal_load && ready < needed {
            let message = format!(
                "group {} of service {} has ready capacity {ready}, and needs {needed} for the bake \
                 at {}%: its instances must have about the same load as those of {}",
                canary.group,
                canary.service,
                percent(share),
                canary.control_names(),
            );
            return too_small(message, needed);
        }

        let tallies = self.tally();
        let shortage = self.route().and_then(|route| {
            CapacityGuard::new(self, route, &tallies).shortage(&canary.group, share, None, false)
        });
        if let Some(shortage) = shortage {
            let needed = match shortage.needed {
                Requirement::Capacity { needed, .. } => needed,
                Requirement::Instances(_) => 1,
            };
            return too_small(shortage.to_string(), needed);
        }
        Ok(())
    }
}

fn live_rollout_rejection(canary: &Canary) -> RolloutRejection {
    RolloutRejection::Live {
        service: canary.service.clone(),
        canary: canary.group.clone(),
    }
}
