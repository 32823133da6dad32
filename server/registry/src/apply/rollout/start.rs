//! Starts a rollout, or joins an existing one for the same canaries.

use std::sync::Arc;

use prost::bytes::Bytes;

use crate::apply::deploy::{replaced_canary, replacement_warning};
use crate::apply::rollback::{self, RollbackMode};
use crate::apply::rollout::operator_finding;
use crate::apply::routing::check_service_list;
use crate::apply::shift::check_groups;
use crate::model::command::{Change, NewCanary, Share, StartRollout, Target, Undo};
use crate::model::event::Event;
use crate::model::limits::{LIVE_ROLLOUTS_MAX, MONITORED_ROLLOUTS_MAX};
use crate::model::name::ServiceName;
use crate::model::notice::Verb;
use crate::model::outcome::{Outcome, Output, RouteUpdate};
use crate::model::rejection::{Rejection, RolloutRejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::{Canary, Cause, Ending, Finding, Phase, Rollout, State, Verdict};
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
                request.restart && rollout.is_live() && rollout.plan != request.plan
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
                    newest.state() == State::Completed && self.canary_weight(canary) == WHOLE;
                canary.group == new_canary.group && (newest.is_live() || is_done)
            })
        };
        canaries.iter().all(is_included).then(|| Arc::clone(newest))
    }

    /// Starts a new rollout. Call this on a copy, since an error can leave partial changes behind.
    fn start(&mut self, at: Position, request: &StartRollout) -> Result<Output, Rejection> {
        let change = &request.change;
        if let Some(canaries) = self.first_deploy(request) {
            let rollout = Rollout::new(at, canaries, request);
            let mut output = self.unchanged_output(at);
            output.events = self.record_state(at, &rollout, change);
            return Ok(self.store_with_outcome(at, rollout, output));
        }

        let mut view_events = Vec::new();
        for canary in &request.canaries {
            if change.redeploy {
                view_events.extend(self.cancel_teardown(at, canary));
            }
            self.check_can_start(canary, request)?;
        }

        let mut output = self.unchanged_output(at);
        for canary in &request.canaries {
            output.append(self.end_last_deploy(at, canary, change)?);
            view_events.extend(self.adopt_split(at, canary, change));
        }

        self.check_rollout_limit()?;
        for canary in &request.canaries {
            self.cancel_obsolete_teardowns(&canary.service);
        }

        let canaries = request
            .canaries
            .iter()
            .map(|canary| self.new_canary(canary, change.at))
            .collect::<Result<Vec<_>, _>>()?;

        let mut rollout = Rollout::new(at, canaries, request);
        output
            .events
            .extend(self.record_state(at, &rollout, change));
        let step = rollout.next_step();
        match self.check_capacity(&rollout, step) {
            Err(finding) => rollout.finding = finding,
            // A route can only change once per revision. If rolling back the replaced rollout has
            // already changed the route, the leader takes the first step in a later command.
            Ok(()) if !output.outcome.changes.is_empty() => {}
            Ok(()) => {
                let phase = rollout.advanced_to(step);
                let change = rollout.checked_change(step, change);
                output.append(self.go_to_step(at, &mut rollout, step, phase, &change)?);
            }
        }

        // The first step may already have emitted an event for the same service.
        for event in view_events {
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
        // Only count rollouts that have something to analyze. A completed rollout can wait weeks
        // for its teardown, and a deleted service's can wait a day. Neither should block others.
        let reaches = |limit, is_counted: fn(&Rollout) -> bool| {
            let open = self.rollouts.open();
            let counted: Vec<_> = open.filter(|rollout| is_counted(rollout)).collect();
            let running = counted.iter().filter(|rollout| self.has_instances(rollout));
            // Looking up thousands of services is slow, and only matters at the limit.
            counted.len() >= limit && running.count() >= limit
        };
        let is_monitored = |rollout: &Rollout| rollout.phase == Phase::Monitoring;

        let (kind, limit) = if reaches(LIVE_ROLLOUTS_MAX, Rollout::is_live) {
            ("in progress", LIVE_ROLLOUTS_MAX)
        } else if reaches(MONITORED_ROLLOUTS_MAX, is_monitored) {
            ("in their hour of monitoring", MONITORED_ROLLOUTS_MAX)
        } else {
            return Ok(());
        };

        Err(Rejection::Full {
            description: format!("the number of rollouts {kind}"),
            limit: limit as u64,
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

    /// Returns the canaries if none of them has a previous release to be compared with.
    fn first_deploy(&self, request: &StartRollout) -> Option<Vec<Canary>> {
        let without_control = |requested: &NewCanary| {
            let canary = self.bake_canary(requested, &request.change).ok()?;
            let is_idle = self.rollouts.under_analysis(&canary.service).is_none();
            (is_idle && canary.controls.is_empty()).then_some(canary)
        };
        request.canaries.iter().map(without_control).collect()
    }

    fn check_can_start(&self, canary: &NewCanary, request: &StartRollout) -> Result<(), Rejection> {
        let (service, current) = self.service_and_route(&canary.service, None)?;
        let target = canary.target();
        check_groups(service, &target, request.change.redeploy)?;
        service.check_can_be_canary(&canary.group, &request.change)?;

        // A release can take over from its own bake, or restart its own rollout.
        let replaces_own = self.rollouts.live(&canary.service).is_some_and(|live| {
            let own = live.canary(&canary.service);
            (live.is_bake() || request.restart) && own.is_some_and(|own| own.group == canary.group)
        });
        if !replaces_own {
            self.check_can_take_over(service, current, &target)?;
        }
        Ok(())
    }

    /// Ends the service's live bake or rollout, and rolls back the canary that `new` replaces.
    fn end_last_deploy(
        &mut self,
        at: Position,
        new: &NewCanary,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let name = &new.service;
        if self
            .live_canary(name)
            .is_some_and(|live| live.group == new.group)
        {
            self.interrupt_bake(at, name, "replaced with a rollout", change);
        }

        let (service, current) = self.service_and_route(name, None)?;
        let replaced = replaced_canary(service, &new.target()).cloned();
        let mut output = if let Some(live) = self.rollouts.live(name) {
            let mut live = Rollout::clone(live);
            let finding = operator_finding("replaced with another rollout", change);
            let mut output = self.roll_back(at, &mut live, finding, change)?;
            for other in live.canaries.iter().filter(|other| other.service != *name) {
                let warning = format!("this also rolls back {} {}", other.service, other.group);
                output.outcome.warnings.push(warning.into());
            }

            self.store_rollout(at, live);
            output
        } else if replaced.is_some() {
            let plan = rollback::plan(service, current, &Undo::Group(None), RollbackMode::Guarded)?;
            self.commit(at, &[name], vec![plan], change)
        } else {
            self.unchanged_output(at)
        };

        output
            .outcome
            .warnings
            .extend(replaced.as_ref().map(replacement_warning));
        Ok(output)
    }

    /// Starts a deploy of a release that shares traffic with others, if none of them is the latest
    /// deploy. Without a record, the release couldn't be rolled back.
    pub(super) fn adopt_split(
        &mut self,
        at: Position,
        canary: &NewCanary,
        change: &Change,
    ) -> Option<Event> {
        let service = self.service_mut(&canary.service)?;
        let others = service.route()?.weights.without(&canary.group)?;
        if service.weight(&canary.group) == 0 || service.active_deploy().is_some() {
            return None;
        }

        service.start_deploy(&canary.group, &others, at.revision(), change.at);
        service.revision = at.revision();
        service.change_event()
    }

    /// Creates a service's canary, using all other weighted groups as its controls.
    fn new_canary(&self, request: &NewCanary, at: Timestamp) -> Result<Canary, Rejection> {
        let (_, route) = self.service_and_route(&request.service, None)?;
        let weighted = route.weights.iter().map(|(group, _)| group.clone());
        let controls: Vec<_> = weighted.filter(|group| *group != request.group).collect();
        if controls.is_empty() {
            let NewCanary { service, group } = request.clone();
            return Err(RolloutRejection::HasAllTraffic { service, group }.into());
        }

        Ok(Canary {
            service: request.service.clone(),
            group: request.group.clone(),
            baseline_until: at,
            controls,
            restarts: Vec::new(),
        })
    }
}

impl NewCanary {
    /// Returns the equivalent `canary` request, which follows the same deploy rules.
    fn target(&self) -> Target {
        Target::Canary {
            group: self.group.clone(),
            share: Share::Even,
        }
    }
}

impl Rollout {
    /// Creates a rollout that hasn't taken its first step yet. Without controls, it has already
    /// ended.
    pub(super) fn new(at: Position, mut canaries: Vec<Canary>, request: &StartRollout) -> Self {
        canaries.sort_by(|left, right| left.service.cmp(&right.service));

        let (phase, finding) = if canaries.iter().all(|canary| canary.controls.is_empty()) {
            let message = "there is no previous release to compare it with or roll back to";
            let ending = Ending {
                verdict: Verdict::NotAnalyzed,
                step: None,
                origin: None,
            };
            (Phase::Ended(ending), Finding::new(Cause::None, message))
        } else {
            (Phase::Starting, Finding::default())
        };

        let change = &request.change;
        Self {
            id: at.revision(),
            revision: at.revision(),
            canaries,
            plan: request.plan.clone(),
            author: change.author.clone(),
            reason: change.reason.clone(),
            driver: change.driver,
            started_at: change.at,
            changed_at: change.at,
            phase,
            halt: None,
            finding,
            route_revision: Revision::default(),
            awaits_teardown: false,
            has_shipped: false,
            steps_back: 0,
            overruled: Vec::new(),
            step_started_at: Timestamp::UNIX_EPOCH,
            notifications: Vec::new(),
            checkpoint: Bytes::new(),
        }
    }
}
