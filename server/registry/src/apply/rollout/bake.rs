//! Starts or joins a bake. Once started, a bake behaves like any other rollout.

use std::sync::Arc;

use crate::apply::rollout::operator_finding;
use crate::apply::shift::unknown_group;
use crate::model::command::{Change, NewCanary, StartRollout};
use crate::model::group::GroupState;
use crate::model::name::ServiceName;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::{Invalid, Rejection, RolloutRejection};
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Phase, Plan, Rollout, State, Verdict};
use crate::model::route::{WHOLE, Weights};
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;

impl Registry {
    /// Starts a bake. If this deploy already has a running bake or a reusable result, the request
    /// joins that bake instead.
    pub(super) fn start_bake(
        &mut self,
        at: Position,
        request: &StartRollout,
    ) -> Result<Output, Rejection> {
        let [requested] = request.canaries.as_slice() else {
            let rule = "must list exactly one service for a bake";
            return Err(Invalid::new("canaries", request.canaries.len(), rule).into());
        };
        let running = self.rollouts.under_analysis(&requested.service);
        if running.is_some_and(|rollout| !rollout.is_bake()) {
            return Err(RolloutRejection::UnderAnalysis(requested.service.clone()).into());
        }

        let canary = self.bake_canary(requested, &request.change)?;
        let share = self.canary_weight(&canary);
        let plan = request.plan.starting_at(share);
        let has_controls = !canary.controls.is_empty();

        let (service, _) = self.service_and_route(&requested.service, None)?;
        let previous = self
            .latest_analysis(&requested.service, &requested.group)
            .cloned();
        if let Some(previous) = previous.as_ref().filter(|previous| previous.is_bake()) {
            if previous.is_live() && !request.restart {
                let joined = self.extend_bake(at, previous, &plan);
                return Ok(self.joined_output(at, joined));
            }

            // Only reuse the result of a bake at 100%. Below 100%, the deploy script will switch
            // traffic based on the result, and the instances may have been redeployed since the
            // previous bake passed.
            let is_final = matches!(previous.state(), State::Passed | State::NotAnalyzed)
                && previous.has_all_traffic()
                && share == WHOLE;
            let covers_request = previous.plan.covers(&plan)
                && !request.restart
                && !service.has_process_since(&requested.group, previous.revision);
            if is_final && (covers_request || !has_controls) {
                return Ok(self.joined_output(at, Arc::clone(previous)));
            }
        }
        if running.is_none() {
            self.check_rollout_limit()?;
        }

        let mut bake = new_bake(at, canary, plan, request);
        bake.has_shipped = share == WHOLE;
        if let Some(previous) = previous.filter(|previous| previous.canaries.len() == 1) {
            bake.checkpoint = previous.checkpoint.clone();
        }

        self.adopt_split(at, requested, &request.change);
        self.interrupt_bake(
            at,
            &requested.service,
            "replaced with another bake",
            &request.change,
        );
        let mut output = self.unchanged_output(at);
        output.events = self.record_state(at, &bake, &request.change);
        Ok(self.store_with_outcome(at, bake, output))
    }

    /// Extends a running bake to cover a second request that differs only in duration or
    /// `report_only`.
    ///
    /// A request with any other difference needs its own bake afterward.
    fn extend_bake(
        &mut self,
        at: Position,
        running: &Arc<Rollout>,
        requested: &Plan,
    ) -> Arc<Rollout> {
        let mut plan = running.plan.clone();
        if plan.has_same_signals(requested) {
            plan.report_only &= requested.report_only;
            // A bake with shortened analysis windows can't stand in for a longer one.
            if plan.step_seconds == requested.step_seconds {
                plan.bake_seconds = plan.bake_seconds.max(requested.bake_seconds);
            }
        }
        if plan == running.plan {
            return Arc::clone(running);
        }

        // The leader may already have proposed passing the bake under the old plan. Storing the
        // bake at a new revision invalidates that proposal.
        self.store_rollout(
            at,
            Rollout {
                plan,
                ..Rollout::clone(running)
            },
        )
    }

    /// Returns the output for a start request that joined an existing rollout.
    pub(super) fn joined_output(&mut self, at: Position, rollout: Arc<Rollout>) -> Output {
        self.unchanged_output(at).map(|routed| Outcome::Rollout {
            rollout,
            joined: true,
            routed,
        })
    }

    /// Ends a service's running bake, if any, without changing the weights.
    pub(super) fn interrupt_bake(
        &mut self,
        at: Position,
        service: &ServiceName,
        reason: &str,
        change: &Change,
    ) {
        let Some(running) = self.rollouts.live(service).filter(|live| live.is_bake()) else {
            return;
        };

        let mut bake = Rollout::clone(running);
        bake.end(Verdict::TakenOver, operator_finding(reason, change), change);
        bake.changed_at = change.at.max(running.changed_at);
        self.store_rollout(at, bake);
    }

    /// Returns the canary for a release that already has traffic. Its controls are the releases
    /// that a rollback would send the traffic to.
    pub(super) fn bake_canary(
        &self,
        requested: &NewCanary,
        change: &Change,
    ) -> Result<Canary, Rejection> {
        let (service, route) = self.service_and_route(&requested.service, None)?;
        let group = &requested.group;
        if service.group(group).is_none() {
            return Err(unknown_group(service, group));
        }
        if route.weights.get(group) == 0 {
            let NewCanary { service, group } = requested.clone();
            return Err(RolloutRejection::HasNoTraffic { service, group }.into());
        }
        service.check_can_be_canary(group, change)?;

        let deploy = service.active_deploy();
        let controls = route
            .weights
            .without(group)
            .or_else(|| service.rollback_weights());
        if deploy.is_none() && controls.is_none() && has_earlier_release(service) {
            return Err(service.not_deployed(group).into());
        }

        let controls = controls.iter().flat_map(Weights::iter);
        let controls: Vec<_> = controls.map(|(name, _)| name.clone()).collect();
        Ok(Canary {
            service: requested.service.clone(),
            group: group.clone(),
            baseline_until: deploy.map_or(Timestamp::UNIX_EPOCH, |deploy| deploy.started_at),
            controls,
            restarts: Vec::new(),
        })
    }
}

/// Creates a bake at the last step of `plan`. Without controls, it ends immediately.
fn new_bake(at: Position, canary: Canary, plan: Plan, request: &StartRollout) -> Rollout {
    let mut bake = Rollout::new(at, vec![canary], request);
    bake.step_started_at = request.change.at;
    match &mut bake.phase {
        Phase::Ended(ending) => ending.step = Some(plan.end() - 1),
        phase => *phase = Phase::Baking,
    }
    bake.plan = plan;
    bake
}

/// Returns whether an idle release may have served before the active one, which rules out a first
/// deploy. After data loss, such a release looks like a dark one.
fn has_earlier_release(service: &Service) -> bool {
    let mut running = service.groups().filter(|group| group.instances > 0);
    running.any(|group| match service.group_state(&group.name) {
        Some(GroupState::Standby | GroupState::Withdrawn) => true,
        Some(GroupState::Dark) => service.was_recovered(),
        _ => false,
    })
}
