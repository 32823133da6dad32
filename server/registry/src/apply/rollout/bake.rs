//! Starts a bake, and ends it when the weights that it judges have changed.

use std::sync::Arc;

use crate::apply::shift::unknown_group;
use crate::model::command::{NewCanary, StartRollout};
use crate::model::name::ServiceName;
use crate::model::outcome::{Done, Outcome};
use crate::model::rejection::{Invalid, Rejection, RolloutRefusal};
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Cause, Finding, Rollout, State};
use crate::model::state::Registry;

impl Registry {
    /// Starts a bake. A request for the same canary and plan joins the running bake, so the request
    /// is safe to repeat.
    pub(super) fn start_bake(
        &mut self,
        at: Position,
        asked: &StartRollout,
    ) -> Result<Done, Rejection> {
        let [named] = asked.canaries.as_slice() else {
            let rule = "must be one for a bake";
            return Err(Invalid::new("canaries", asked.canaries.len(), rule).into());
        };
        let canary = self.canary_of_bake(named)?;
        let share = self.canary_weight(&canary);

        let mut bake = Rollout::new(at, vec![canary], asked);
        bake.plan.steps = vec![share];
        bake.state = State::Progressing;
        bake.step = Some(0);
        bake.step_started_at_ms = asked.change.at_ms;

        match self.rollouts.judged(&named.service).cloned() {
            Some(rollout) if !rollout.is_bake() => {
                return Err(RolloutRefusal::Judged(named.service.clone()).into());
            }
            Some(running) if running.plan == bake.plan && has_canary(&running, named) => {
                return Ok(self.no_change(at).map(|routed| Outcome::Rollout {
                    rollout: running,
                    joined: true,
                    routed,
                }));
            }
            Some(_) => {
                let at_ms = Some(asked.change.at_ms);
                self.interrupt_bake(at, &named.service, "another bake has started", at_ms);
            }
            None => self.check_room_for_rollout()?,
        }

        let done = self.no_change(at);
        Ok(self.finish(at, bake, done))
    }

    /// Ends the running bake of a service without a verdict. `at_ms` is the time, if it is known.
    pub(super) fn interrupt_bake(
        &mut self,
        at: Position,
        service: &ServiceName,
        reason: &str,
        at_ms: Option<u64>,
    ) {
        let running = self
            .rollouts
            .judged(service)
            .filter(|rollout| rollout.is_bake());
        let Some(mut bake) = running.cloned().map(Arc::unwrap_or_clone) else {
            return;
        };

        bake.state = State::TakenOver;
        bake.finding = Finding::new(Cause::Operator, reason);
        bake.changed_at_ms = at_ms.unwrap_or(bake.changed_at_ms);
        self.store(at, bake);
    }

    fn canary_of_bake(&self, named: &NewCanary) -> Result<Canary, Rejection> {
        let (service, route) = self.current(&named.service, None)?;
        let group = service
            .group(&named.group)
            .ok_or_else(|| unknown_group(service, &named.group))?;
        if route.weights.get(&named.group) == 0 {
            let NewCanary { service, group } = named.clone();
            return Err(RolloutRefusal::HasNoCalls { service, group }.into());
        }

        // A release that has all calls has no control with weight. It is compared with the earlier
        // calls of the releases that it has replaced.
        let controls: Vec<_> = match route.weights.only() {
            Some(_) => service.replaced_by(&named.group).cloned().collect(),
            None => route
                .weights
                .iter()
                .map(|(name, _)| name.clone())
                .filter(|name| *name != named.group)
                .collect(),
        };

        Ok(Canary {
            service: named.service.clone(),
            group: named.group.clone(),
            control_capacity: service.capacity_of(&controls),
            baseline_until_ms: group.raise.as_ref().map_or(0, |raise| raise.at_ms),
            controls,
            restarts: Vec::new(),
        })
    }
}

fn has_canary(bake: &Rollout, named: &NewCanary) -> bool {
    bake.canary(&named.service)
        .is_some_and(|canary| canary.group == named.group)
}
