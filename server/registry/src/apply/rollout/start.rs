//! Starts a rollout, or joins an existing one for the same canaries.

use std::sync::Arc;

use prost::bytes::Bytes;

use crate::apply::rollback::RollbackMode;
use crate::apply::rollout::operator_finding;
use crate::apply::routing::check_service_list;
use crate::apply::shift::check_groups;
use crate::model::command::{NewCanary, StartRollout, Target};
use crate::model::event::Event;
use crate::model::limits::ANALYZED_ROLLOUTS_MAX;
use crate::model::name::ServiceName;
use crate::model::notice::Verb;
use crate::model::outcome::{Outcome, Output, RouteUpdate};
use crate::model::rejection::{DeployRejection, Rejection, RolloutRejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::{Canary, Cause, Finding, Rollout, State};
use crate::model::route::WHOLE;
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;

impl Registry {
    pub(crate) fn start_rollout(
        &mut self,
        at: Position,
        request: &StartRollout,
    ) -> Result<Output, Rejection> {
        let services = request.canaries.iter().map(|canary| &canary.service);
        let names = check_service_list(services, "canaries")?;
        request.plan.check()?;
        if request.plan.is_bake {
            return self.start_bake(at, request);
        }

        let operations: Vec<_> = request
            .canaries
            .iter()
            .map(|canary| {
                (
                    &canary.service,
                    Operation::StartRollout(canary.group.clone()),
                )
            })
            .collect();
        let replay = |registry: &Self, earlier: &RequestRecord| {
            let rollout = registry.rollout_at(names[0], earlier.revision)?;
            Ok(Outcome::Rollout {
                joined: rollout.id != earlier.revision,
                rollout,
                routed: registry.replay_route_update(&names, earlier),
            })
        };

        self.execute_once(at, &request.change, &operations, replay, |registry| {
            let is_replaced = |rollout: &Rollout| {
                request.replace && rollout.is_live() && rollout.plan != request.plan
            };
            let joinable = registry.find_joinable_rollout(&request.canaries);
            if let Some(rollout) = joinable.filter(|rollout| !is_replaced(rollout)) {
                return Ok(registry.joined_output(at, rollout));
            }

            // Work on a copy, because starting can fail after other rollouts have been rolled back.
            let mut scratch = registry.clone();
            let output = scratch.start(at, request)?;
            *registry = scratch;
            Ok(output)
        })
    }

    /// Returns the latest rollout if it covers all of these canaries and is live or still at 100%.
    fn find_joinable_rollout(&self, canaries: &[NewCanary]) -> Option<Arc<Rollout>> {
        let newest = self
            .rollouts
            .for_service(&canaries.first()?.service)
            .find(|rollout| !rollout.is_bake())?;
        let is_included = |new_canary: &NewCanary| {
            newest.canary(&new_canary.service).is_some_and(|canary| {
                let is_done =
                    newest.state == State::Completed && self.canary_weight(canary) == WHOLE;
                canary.group == new_canary.group && (newest.is_live() || is_done)
            })
        };
        canaries.iter().all(is_included).then(|| Arc::clone(newest))
    }

    /// Starts a new rollout. Call this on a copy, since an error can leave partial changes behind.
    fn start(&mut self, at: Position, request: &StartRollout) -> Result<Output, Rejection> {
        let change = &request.change;
        let mut teardown_events = Vec::new();
        if change.retry {
            for canary in &request.canaries {
                teardown_events.extend(self.cancel_teardown(at, canary));
            }
        }

        for canary in &request.canaries {
            let (service, _) = self.service_and_route(&canary.service, None)?;
            check_groups(
                service,
                &Target::SwitchTo(canary.group.clone()),
                change.retry,
            )?;
            service.check_not_replaced(&canary.group, change)?;
        }

        let mut output = self.replace_rollouts(at, request)?;
        self.check_rollout_limit()?;
        for canary in &request.canaries {
            self.cancel_obsolete_teardowns(&canary.service);
        }

        let mut canaries = request
            .canaries
            .iter()
            .map(|canary| self.new_canary(canary, change.at))
            .collect::<Result<Vec<_>, _>>()?;
        canaries.sort_by(|left, right| left.service.cmp(&right.service));

        let mut rollout = Rollout::new(at, canaries, request);
        output
            .events
            .extend(self.record_state(at, &rollout, change));
        match self.check_capacity(&rollout, 0) {
            Err(finding) => rollout.finding = finding,
            // A route can only change once per revision. If rolling back the replaced rollout has
            // already changed the route, the leader takes the first step in a later command.
            Ok(()) if !output.outcome.changes.is_empty() => {}
            Ok(()) => output.append(self.go_to_step(at, &mut rollout, 0, change)?),
        }

        // The first step may already have emitted an event for the same service.
        for event in teardown_events {
            if !output.events.contains(&event) {
                output.events.push(event);
            }
        }
        Ok(self.store_with_outcome(at, rollout, output))
    }

    /// Cancels the pending teardown of each rollout whose controls are already gone.
    ///
    /// This bounds the number of rollouts awaiting teardown. Each remaining one has a control group
    /// of its own, and a service can only have a limited number of groups.
    fn cancel_obsolete_teardowns(&mut self, service: &ServiceName) {
        let obsolete: Vec<_> = self
            .rollouts
            .for_service(service)
            .filter(|rollout| rollout.awaits_teardown && !self.has_remaining_control(rollout))
            .cloned()
            .collect();

        for mut rollout in obsolete {
            Arc::make_mut(&mut rollout).awaits_teardown = false;
            self.rollouts.store(rollout);
        }
    }

    fn has_remaining_control(&self, rollout: &Rollout) -> bool {
        rollout.canaries.iter().any(|canary| {
            // A group created after the rollout is a different release under a reused name.
            canary
                .controls
                .iter()
                .filter_map(|name| self.service(&canary.service)?.group(name))
                .any(|group| group.created < rollout.id)
        })
    }

    pub(super) fn check_rollout_limit(&self) -> Result<(), Rejection> {
        // Only count rollouts that are under analysis. A completed rollout can wait weeks for its
        // teardown, and shouldn't keep other services from starting rollouts.
        let analyzed = self
            .rollouts
            .open()
            .filter(|rollout| rollout.is_under_analysis());
        if analyzed.count() < ANALYZED_ROLLOUTS_MAX {
            return Ok(());
        }
        Err(Rejection::Full {
            description: "the number of active rollouts".to_owned(),
            limit: ANALYZED_ROLLOUTS_MAX as u64,
            remedy: "wait for one to finish".to_owned(),
            verb: Some(Verb::ListRollouts),
        })
    }

    /// Cancels the teardown of the canary's group. This lets a deploy that reverts to an old
    /// release reuse the Pods that are still running.
    fn cancel_teardown(&mut self, at: Position, canary: &NewCanary) -> Option<Event> {
        let service = self.service_mut(&canary.service)?;
        *service = service.without_teardown(&[&canary.group])?;
        service.revision = at.revision();
        service.change_event()
    }

    /// Rolls back the services' live rollouts, or rejects the request if `replace` isn't set.
    fn replace_rollouts(
        &mut self,
        at: Position,
        request: &StartRollout,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let mut output = self.unchanged_output(at);
        for NewCanary { service, group } in &request.canaries {
            if let Some(bake) = self.rollouts.live(service).filter(|live| live.is_bake())
                && let Some(baked) = bake.canary(service)
            {
                if baked.group != *group && !request.replace {
                    let rejection = DeployRejection::OtherCanary {
                        service: service.clone(),
                        canary: baked.group.clone(),
                    };
                    return Err(rejection.into());
                }
                // End the bake without a rollback if its release is the new canary, or has already
                // been switched to 100%. `canary --replace` also keeps a release that reached 100%.
                if baked.group == *group || bake.has_shipped {
                    self.interrupt_bake(at, service, "replaced with a rollout", &request.change);
                }
            }

            if !request.replace
                && let Some(canary) = self.live_canary(service)
            {
                let rejection = RolloutRejection::Other {
                    service: service.clone(),
                    canary: canary.group.clone(),
                };
                return Err(rejection.into());
            }

            if let Some(live) = self.rollouts.live(service) {
                let mut live = Rollout::clone(live);
                let finding = operator_finding("replaced with another rollout", &request.change);
                output.append(self.roll_back(at, &mut live, finding, &request.change)?);
                self.store_rollout(at, live);
            }
        }
        Ok(output)
    }

    /// Creates a service's canary, using all other weighted groups as its controls.
    fn new_canary(&self, request: &NewCanary, at: Timestamp) -> Result<Canary, Rejection> {
        let (service, route) = self.service_and_route(&request.service, None)?;
        let weighted = route.weights.iter().map(|(group, _)| group.clone());
        let controls: Vec<_> = weighted.filter(|group| *group != request.group).collect();
        if controls.is_empty() {
            let NewCanary { service, group } = request.clone();
            return Err(RolloutRejection::HasAllTraffic { service, group }.into());
        }

        service.check_no_newer_control(&request.group)?;

        let canary = Canary {
            service: request.service.clone(),
            group: request.group.clone(),
            control_capacity: service.capacity_of(&controls),
            baseline_until: at,
            controls,
            restarts: Vec::new(),
        };

        // Reject a rollout that could never be rolled back. This happens when the group already has
        // traffic and there is no earlier route to restore.
        self.plan_roll_back(&canary, RollbackMode::Forced)?;
        Ok(canary)
    }
}

impl Rollout {
    /// Creates a rollout that hasn't taken its first step yet.
    pub(super) fn new(at: Position, canaries: Vec<Canary>, request: &StartRollout) -> Self {
        let change = &request.change;
        Self {
            id: at.revision(),
            revision: at.revision(),
            canaries,
            plan: request.plan.clone(),
            author: change.author.clone(),
            reason: change.reason.clone(),
            started_at: change.at,
            changed_at: change.at,
            state: State::Starting,
            finding: Finding::default(),
            step: None,
            resumed_from: Cause::None,
            route_revision: Revision::default(),
            awaits_teardown: false,
            can_step_back: false,
            stepped_back_from: None,
            has_shipped: false,
            is_service_hold_overridden: false,
            is_suspicion_overridden: false,
            step_started_at: Timestamp::UNIX_EPOCH,
            check_output: String::new(),
            notifications: Vec::new(),
            checkpoint: Bytes::new(),
        }
    }
}
