//! Stops rollouts that nobody is responsible for any longer, because their service is dormant or
//! their author was revoked.

use std::sync::Arc;

use prost::bytes::Bytes;

use crate::apply::rollback::RollbackMode;
use crate::apply::rollout::operator_finding;
use crate::apply::shift::RoutePlan;
use crate::model::command::Change;
use crate::model::event::Event;
use crate::model::group::Standing;
use crate::model::history::ChangeKind;
use crate::model::name::ServiceName;
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Cause, Finding, Halt, Rollout, Verdict};
use crate::model::service::NewRoute;
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;

impl Registry {
    /// Returns whether any of a rollout's services has an instance.
    pub(super) fn has_instances(&self, rollout: &Rollout) -> bool {
        let mut services = rollout
            .canaries
            .iter()
            .filter_map(|canary| self.service(&canary.service));
        services.any(|service| !service.instances.is_empty())
    }

    /// Ends the rollouts of a service that has become dormant.
    pub(crate) fn end_abandoned_rollouts(
        &mut self,
        at: Position,
        name: &ServiceName,
        time: Timestamp,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some(live) = self.rollouts.live(name) {
            let rollout = Rollout::clone(live);
            events = self.abandon(at, rollout, name, time);
        }

        // A finished rollout that spans services may still have work to do in the others.
        let finished: Vec<_> = self
            .rollouts
            .for_service(name)
            .filter(|rollout| rollout.canaries.len() == 1)
            .cloned()
            .collect();
        for mut rollout in finished {
            let closed = Arc::make_mut(&mut rollout);
            closed.stop_monitoring();
            closed.awaits_teardown = false;
            closed.checkpoint = Bytes::new();
            self.rollouts.store(rollout);
        }
        events
    }

    /// Ends a live rollout and gives its traffic back to the controls.
    ///
    /// Nothing is known against the canaries, so they become dark instead of rolled back.
    fn abandon(
        &mut self,
        at: Position,
        mut rollout: Rollout,
        dormant: &ServiceName,
        time: Timestamp,
    ) -> Vec<Event> {
        let reason = format!("{dormant} became dormant after a day without instances or requests");
        let change = rollout.automatic_change(&reason, time);

        let plans: Vec<_> = rollout
            .canaries
            .iter()
            .map(|canary| self.plan_abandonment(canary))
            .collect();
        let restored: Vec<_> = rollout
            .canaries
            .iter()
            .zip(&plans)
            .filter(|(_, plan)| plan.new.is_some())
            .map(|(canary, _)| canary.clone())
            .collect();
        let mut events = self.commit_plans(at, &mut rollout, plans, &change).events;

        for Canary { service, group, .. } in &restored {
            let Some(service) = self.service_mut(service) else {
                continue;
            };
            service.deploy = None;
            if let Some(group) = service.groups.get_mut(group) {
                group.standing = Standing::New;
            }
            service.remove_group_if_unused(group);
        }

        rollout.end(
            Verdict::TakenOver,
            Finding::new(Cause::None, reason),
            &change,
        );
        events.extend(self.record_state(at, &rollout, &change));
        self.store_rollout(at, rollout);
        events
    }

    /// Plans the weights from before a canary was deployed, unless that could fail requests.
    fn plan_abandonment(&self, canary: &Canary) -> RoutePlan {
        let Ok((service, current)) = self.service_and_route(&canary.service, None) else {
            return RoutePlan::default();
        };
        let deploy = service
            .deploy()
            .filter(|deploy| deploy.release == canary.group);
        let (Some(deploy), Some(weights)) = (deploy, service.rollback_weights()) else {
            return RoutePlan::default();
        };
        let route = current.with_weights_in_order(weights, &deploy.bucket_order);

        // The rollout's other services may still be serving.
        let is_safe = service.instances.is_empty()
            || (self.plan_roll_back(canary, RollbackMode::Guarded).is_ok()
                && service.rollback_shortages(&route).is_empty());
        RoutePlan {
            new: is_safe.then(|| NewRoute {
                route: Arc::new(route),
                kind: ChangeKind::Rollback,
                restored: None,
            }),
            ..RoutePlan::default()
        }
    }

    /// Pauses the live rollouts whose author is revoked, and cancels that author's scheduled
    /// teardowns. Returns those that are still under analysis.
    ///
    /// `is_affected` selects the rollouts of the identities that `change` has just revoked.
    pub(crate) fn pause_revoked_rollouts(
        &mut self,
        at: Position,
        change: &Change,
        is_affected: impl Fn(&Rollout) -> bool,
        events: &mut Vec<Event>,
    ) -> Vec<Arc<Rollout>> {
        let affected: Vec<_> = self
            .rollouts
            .open()
            .filter(|rollout| is_affected(rollout))
            .cloned()
            .collect();

        let mut analyzed = Vec::new();
        for rollout in affected {
            let mut rollout = Rollout::clone(&rollout);
            rollout.plan.teardown_after_seconds = None;
            rollout.awaits_teardown = false;

            // At full traffic there is nothing left to stop, and a pause would prevent the step
            // back that a rollback starts with.
            if !rollout.is_live() || rollout.has_all_traffic() {
                let rollout = Arc::new(rollout);
                self.rollouts.store(Arc::clone(&rollout));
                analyzed.extend(Some(rollout).filter(|rollout| rollout.is_under_analysis()));
                continue;
            }

            let verb = format!("paused because {} was revoked", rollout.author.identity);
            let finding = operator_finding(&verb, change);
            events.extend(
                self.set_halt(at, &mut rollout, Some(Halt::Paused), finding, change)
                    .events,
            );
            analyzed.push(self.store_rollout(at, rollout));
        }
        analyzed
    }
}
