//! Protects live rollouts from conflicting changes, and checks capacity before each step.

use crate::guards::capacity::{CapacityGuard, MinReady};
use crate::model::command::{RollbackTarget, ServiceShift, Target, Undo};
use crate::model::deploy::Driver;
use crate::model::instance::{Capacity, Status};
use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::{NextStep, Verb};
use crate::model::rejection::{
    DeployRejection, Rejection, Requirement, RollbackBlocked, RolloutRejection, TooFewReady,
    percent, tolerated_minimum,
};
use crate::model::rollout::{Canary, Cause, Finding, Rollout, SAFE_SHARE_MAX};
use crate::model::route::{Route, WHOLE};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Returns the canary in a service's live rollout, if any.
    pub fn live_canary(&self, service: &ServiceName) -> Option<&Canary> {
        self.rollouts.live(service)?.canary(service)
    }

    /// Returns whether `replace-fleet` has taken so many of a control's machines that only the
    /// script can go back. Unlike an autoscaler, nothing would restore them as the load returns.
    pub fn is_fleet_too_small(&self, rollout: &Rollout) -> bool {
        rollout.canaries.iter().any(|canary| {
            self.service(&canary.service).is_some_and(|service| {
                service.driver() == Some(Driver::ReplaceFleet)
                    && service.check_control(canary).is_err()
            })
        })
    }

    /// Rejects manual weight changes during a rollout.
    ///
    /// Switching away from the canary is allowed as an escape hatch. Bakes are handled by
    /// [`Service::check_verdict`] instead.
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

    /// Rejects a rollback during a revert, unless it names the release that is coming back.
    ///
    /// The operator most likely wants what the revert is already doing, and undoing the latest
    /// deploy would do the opposite.
    pub(crate) fn check_rollback_in_revert(
        &self,
        request: &RollbackTarget,
    ) -> Result<(), Rejection> {
        let name = &request.service;
        let revert = self.rollouts.live(name).filter(|live| live.plan.is_revert);
        let Some(canary) = revert.and_then(|revert| revert.canary(name)) else {
            return Ok(());
        };
        match &request.undo {
            Undo::Group(None) => {}
            Undo::Group(Some(group)) if canary.controls.contains(group) => {}
            Undo::Group(Some(_)) | Undo::Since(_) => return Ok(()),
        }

        let cause = RollbackBlocked::Reverting {
            service: name.clone(),
            from: canary.controls.clone(),
            to: canary.group.clone(),
        };
        let status = NextStep::new("To check on it", Verb::RolloutStatus).service(name);
        Err(cause.with_choices(vec![status]))
    }

    /// Rejects restoring an earlier route that would send more traffic to the canary.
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

    /// Rejects tearing down a control or an active group during a rollout.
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
                state: rollout.describe_state(),
            };
            return Err(rejection.into());
        }
        Err(live_rollout_rejection(canary).into())
    }

    /// Checks that every group has enough ready capacity for `step`, reporting the first that
    /// doesn't.
    pub(crate) fn check_capacity(&self, rollout: &Rollout, step: u32) -> Result<(), Finding> {
        let share = rollout.plan.share(step);
        for canary in &rollout.canaries {
            let Some(service) = self.service(&canary.service) else {
                continue;
            };

            if rollout.plan.is_revert {
                service.check_revert(canary, share)?;
                continue;
            }

            // Skip the checks on the controls when the canary is regaining traffic after a step
            // back, because that only reduces their load.
            let is_return = rollout.has_shipped || Some(step) <= rollout.stepped_back_from();
            if !is_return && Some(step) > rollout.step() {
                service.check_control_running(canary)?;
            }
            // A rollout's bake step requires similar per-instance load on the canary and the
            // controls. A release that has already had more traffic, by shipping or because an
            // operator chose its share, is exempt.
            if step == rollout.plan.bake_step() && !rollout.is_bake() && !rollout.has_shipped {
                service.check_equal_load(canary, share)?;
            }
            service.check_canary(canary, share)?;
            if share > SAFE_SHARE_MAX && !is_return {
                service.check_control(canary)?;
            }
        }
        Ok(())
    }
}

impl Service {
    /// Checks that the controls could absorb a rollback.
    ///
    /// # Errors
    ///
    /// Fails if they have no ready capacity, or less than 75% of what all the traffic needs.
    pub fn check_control(&self, canary: &Canary) -> Result<(), Finding> {
        let ready = self.capacity_of(&canary.controls);
        let tallies = self.tally();
        let serving = self.route().map_or(0, |route| {
            CapacityGuard::new(self, route, &tallies).serving_capacity
        });
        let needed = tolerated_minimum(serving);
        if ready > 0 && ready >= needed {
            return Ok(());
        }

        let problem = match ready {
            0 => "it has no ready instances".to_owned(),
            _ => format!("its ready capacity is {ready}, but the traffic needs {serving}"),
        };
        let control = canary.control_names();
        let service = &canary.service;
        let capacity_advice = self.capacity_advice(&canary.controls, needed);
        let message =
            format!("{service} {control} would be unable to handle a rollback: {problem}");
        Err(Finding::new(Cause::ControlTooSmall, message).and(capacity_advice))
    }

    /// Checks that there is a running control to compare the canary with.
    ///
    /// Without one, the canary receives all traffic regardless of its weight.
    ///
    /// # Errors
    ///
    /// Fails if no control has a ready instance.
    pub fn check_control_running(&self, canary: &Canary) -> Result<(), Finding> {
        if self.capacity_of(&canary.controls) > 0 {
            return Ok(());
        }

        let Canary { service, group, .. } = canary;
        let control = canary.control_names();
        let problem = format!("{service} {control} has no ready instances to compare {group} with");
        let mut advice = format!("start instances of {control}");
        if self.capacity_of(std::slice::from_ref(group)) > 0 {
            advice += &format!(", or promote {group} to 100% if it fixes the outage");
        }
        Err(Finding::new(Cause::ControlTooSmall, problem).and(advice))
    }

    /// Describes how many more instances `groups` need to reach a ready capacity of `needed`.
    fn capacity_advice(&self, groups: &[GroupName], needed: u64) -> String {
        let instance_capacity = self
            .instances()
            .find(|instance| groups.contains(instance.group()))
            .map_or(Capacity::default().get(), |instance| instance.capacity());
        let shortfall = needed.saturating_sub(self.capacity_of(groups));
        let missing = match shortfall.div_ceil(instance_capacity.into()) {
            0 | 1 => "1 more ready instance".to_owned(),
            count => format!("{count} more ready instances"),
        };

        let mut starting = self.instances().filter(|instance| {
            groups.contains(instance.group()) && instance.status() == Status::Starting
        });
        if let Some(problem) = starting.find_map(|instance| instance.problem()) {
            return format!("it needs {missing}. {problem}");
        }
        format!(
            "it needs {missing}. Load-based autoscalers won't add any, so keep both releases at \
             a fixed size during a rollout"
        )
    }

    /// Checks that a canary can take `share` basis points at the controls' per-instance load.
    fn check_equal_load(&self, canary: &Canary, share: u32) -> Result<(), Finding> {
        // The bake step compares latencies, so per-instance load must be similar on both sides.
        // Equal load requires a canary capacity of `control * share / rest`, and we accept 90% of
        // that.
        let control = self.capacity_of(&canary.controls);
        let rest = u64::from(WHOLE.saturating_sub(share)).max(1);
        let needed = (control * u64::from(share) * 9).div_ceil(rest * 10);
        let ready = self.capacity_of(std::slice::from_ref(&canary.group));
        if ready < needed {
            let message = format!(
                "{} {} has a ready capacity of {ready}, but needs {needed} to bake at {}% under \
                 the same per-instance load as {}",
                canary.service,
                canary.group,
                percent(share),
                canary.control_names(),
            );
            return Err(self.canary_too_small(canary, &message, needed));
        }
        Ok(())
    }

    /// Checks that a canary has enough ready capacity for `share` basis points.
    fn check_canary(&self, canary: &Canary, share: u32) -> Result<(), Finding> {
        match self.canary_shortage(canary, share) {
            Some(shortage) => Err(self.explain_shortage(canary, &shortage)),
            None => Ok(()),
        }
    }

    /// Like [`Self::check_canary`], but tolerates the same shortages as a rollback.
    ///
    /// The first step only needs a ready instance. Whether a shortage is better than the current
    /// error rate is up to whoever starts the revert, because load isn't replicated.
    fn check_revert(&self, canary: &Canary, share: u32) -> Result<(), Finding> {
        let Some(shortage) = self.canary_shortage(canary, share) else {
            return Ok(());
        };

        let weight = self.weight(&canary.group);
        let is_tolerated =
            weight == 0 || shortage.is_within_tolerance() || shortage.is_mostly_served(weight);
        if shortage.ready > 0 && is_tolerated {
            return Ok(());
        }
        Err(self.explain_shortage(canary, &shortage))
    }

    fn canary_shortage(&self, canary: &Canary, share: u32) -> Option<TooFewReady> {
        let tallies = self.tally();
        let guard = CapacityGuard::new(self, self.route()?, &tallies);
        guard.shortage(&canary.group, share, MinReady::Proportional)
    }

    fn explain_shortage(&self, canary: &Canary, shortage: &TooFewReady) -> Finding {
        let needed = match shortage.needed {
            Requirement::Capacity { needed, .. } => needed,
            Requirement::Instances(_) => 1,
        };
        self.canary_too_small(canary, &shortage.to_string(), needed)
    }

    /// Builds the finding for a canary whose ready capacity is below `needed`.
    fn canary_too_small(&self, canary: &Canary, problem: &str, needed: u64) -> Finding {
        let advice = self.capacity_advice(std::slice::from_ref(&canary.group), needed);
        Finding::new(Cause::CanaryTooSmall, problem).and(advice)
    }
}

fn live_rollout_rejection(canary: &Canary) -> RolloutRejection {
    RolloutRejection::Live {
        service: canary.service.clone(),
        canary: canary.group.clone(),
    }
}
