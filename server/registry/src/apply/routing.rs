//! Applies shifts and rollbacks atomically across services, deduplicating retries.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::apply::reported_routes::recover_deploy;
use crate::apply::rollback::RollbackMode;
use crate::apply::shift::RoutePlan;
use crate::apply::{rollback, shift};
use crate::model::command::{Change, Rollback, SERVICES_PER_CHANGE_MAX, Shift};
use crate::model::event::Event;
use crate::model::history::RouteChange;
use crate::model::name::ServiceName;
use crate::model::outcome::{Effect, Outcome, Output, RouteUpdate};
use crate::model::rejection::{Missing, Rejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::route::Route;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::validation_error::Invalid;

impl Registry {
    pub(crate) fn shift(&mut self, at: Position, request: &Shift) -> Result<Output, Rejection> {
        let names =
            check_service_list(request.shifts.iter().map(|shift| &shift.service), "shifts")?;
        let change = &request.change;
        let operations: Vec<_> = request
            .shifts
            .iter()
            .map(|shift| {
                let operation =
                    Operation::Shift(shift.target.clone(), shift.policy, shift.rules.clone());
                (&shift.service, operation)
            })
            .collect();
        let replay = |registry: &Self, earlier: &RequestRecord| {
            Ok(Outcome::Shifted(
                registry.replay_route_update(&names, earlier),
            ))
        };

        let execute = |registry: &mut Self| registry.execute_shift(at, request, &names);
        self.execute_once(at, change, &operations, replay, execute)
    }

    /// Plans the shift for every service, and commits only if all plans succeed.
    fn execute_shift(
        &mut self,
        at: Position,
        request: &Shift,
        names: &[&ServiceName],
    ) -> Result<Output, Rejection> {
        let change = &request.change;
        let mut plans = Vec::with_capacity(names.len());
        let mut restored_services = Vec::new();
        for service_shift in &request.shifts {
            let (service, current) =
                self.service_and_route(&service_shift.service, service_shift.expected)?;

            // With `redeploy`, cancel the target groups' teardowns where possible.
            let without_teardown = if change.redeploy {
                service.without_teardown(&shift::named_groups(&service_shift.target))
            } else {
                None
            };
            let service = without_teardown.as_ref().unwrap_or(service);
            plans.push(self.plan_requested_shift(service, current, service_shift, change)?);
            restored_services.extend(without_teardown);
        }

        // Store the canceled teardowns only now, so that a rejected plan has no side effects.
        for service in restored_services {
            self.services
                .insert(service.name().clone(), Arc::new(service));
        }

        let mut output = self.commit(at, names, plans, change);
        self.end_switched(at, request, &mut output);
        Ok(output.map(Outcome::Shifted))
    }

    pub(crate) fn rollback(
        &mut self,
        at: Position,
        request: &Rollback,
    ) -> Result<Output, Rejection> {
        let names = check_service_list(
            request.targets.iter().map(|target| &target.service),
            "targets",
        )?;
        let change = &request.change;
        let operations: Vec<_> = request
            .targets
            .iter()
            .map(|target| (&target.service, Operation::Rollback(target.undo.clone())))
            .collect();
        let replay = |registry: &Self, earlier: &RequestRecord| {
            Ok(Outcome::RolledBack(
                registry.replay_route_update(&names, earlier),
            ))
        };

        let execute = |registry: &mut Self| registry.execute_rollback(at, request, &names);
        self.execute_once(at, change, &operations, replay, execute)
    }

    /// Plans the rollback for every service, and commits only if all plans succeed.
    fn execute_rollback(
        &mut self,
        at: Position,
        request: &Rollback,
        names: &[&ServiceName],
    ) -> Result<Output, Rejection> {
        let change = &request.change;
        let mut plans = Vec::with_capacity(names.len());
        for target in &request.targets {
            let (service, current) = self.service_and_route(&target.service, target.expected)?;
            self.check_rollback_in_revert(target)?;
            let mode = RollbackMode::requested_by(change);
            let plan = match self.targeted_canary(target) {
                Some(canary) => self.plan_roll_back(canary, mode)?,
                None => rollback::plan(service, current, &target.undo, mode)?,
            };
            if !change.force
                && let Some(new) = &plan.new
            {
                self.check_rollback_in_rollout(service, &new.route)?;
            }
            plans.push(plan);
        }

        let mut output = self.commit(at, names, plans, change);
        self.end_rolled_back(at, request, &mut output);
        Ok(output.map(Outcome::RolledBack))
    }

    /// Returns the error that explains why a service has no route.
    pub fn missing_route(&self, name: &ServiceName) -> Missing {
        match self.service(name) {
            Some(service) if service.history.is_empty() => Missing::Route(name.clone()),
            _ => Missing::Service(name.clone()),
        }
    }

    /// Returns a service and its route, checking the route revision against `expected` if set.
    pub(crate) fn service_and_route(
        &self,
        name: &ServiceName,
        expected: Option<Revision>,
    ) -> Result<(&Service, &Route), Rejection> {
        let missing = || self.missing_route(name);
        let service = self.service(name).ok_or_else(missing)?;
        let route = service.route().ok_or_else(missing)?;
        check_expected_revision(service, expected)?;
        Ok((service, route))
    }

    /// Reconstructs the response to a request that was already applied.
    pub(crate) fn replay_route_update(
        &self,
        names: &[&ServiceName],
        earlier: &RequestRecord,
    ) -> RouteUpdate {
        let services = || names.iter().filter_map(|name| self.service(name));
        let original_change = |service: &Service| {
            service
                .history()
                .find(|change| change.revision == earlier.revision)
                .cloned()
        };
        let changes: Vec<Arc<RouteChange>> = services().filter_map(original_change).collect();

        let (revision, effect) = if changes.is_empty() {
            (
                self.newest_route_revision(names.iter().copied()),
                Effect::Unchanged,
            )
        } else {
            (earlier.revision, Effect::Replayed)
        };
        RouteUpdate {
            revision,
            changes,
            warnings: earlier
                .warnings
                .iter()
                .cloned()
                .chain(services().filter_map(|service| service.superseded_warning(earlier)))
                .collect(),
            effect,
        }
    }

    /// Applies all plans at one revision.
    pub(crate) fn commit(
        &mut self,
        at: Position,
        names: &[&ServiceName],
        plans: Vec<RoutePlan>,
        change: &Change,
    ) -> Output<RouteUpdate> {
        let mut changes = Vec::new();
        let mut warnings = Vec::new();
        let mut events = Vec::new();

        for (name, plan) in names.iter().zip(plans) {
            warnings.extend(plan.warnings);
            let (Some(new), Some(service)) = (plan.new, self.service_mut(name)) else {
                continue;
            };
            // If callers already follow this route, confirm it without adding a history entry.
            if plan.rolled_back.is_none() && service.confirm(&new.route) {
                continue;
            }

            service.track_deploy(&new, &plan.deployed, at.revision(), change.at);
            if let Some(deploy) = &mut service.deploy {
                deploy.driver = change.driver.or(deploy.driver);
            }

            // After a snapshot restore, a service accepts reported routes while `known_route` is
            // set. `set_route` clears it, on the assumption that the operator has chosen a route. A
            // rollback that leaves the weights unchanged isn't such a choice, so put it back.
            let keeps_weights = |route: &Arc<Route>| route.weights == new.route.weights;
            let keeps_known_route =
                plan.rolled_back.is_some() && service.route().is_some_and(keeps_weights);
            let known_route = service.known_route.take();
            let route_change = service.set_route(at.revision(), new, change);
            service.known_route = if keeps_known_route { known_route } else { None };

            if let Some(report) = &plan.adopted {
                recover_deploy(service, &route_change, report);
            }
            if let Some(group) = plan
                .rolled_back
                .and_then(|name| service.groups.get_mut(&name))
            {
                group.rolled_back_by = Some(Arc::clone(&route_change));
            }
            // An empty group is kept while a rule targets it. Delete such groups if this change
            // removed their rules.
            for group in route_change
                .before
                .iter()
                .flat_map(|route| route.rules.groups())
            {
                service.remove_group_if_unused(group);
            }

            changes.push(route_change);
            events.push(Event::ServiceChanged((*name).clone()));
        }

        let routed = RouteUpdate {
            revision: self.newest_route_revision(names.iter().copied()),
            effect: if changes.is_empty() {
                Effect::Unchanged
            } else {
                Effect::Changed
            },
            changes,
            warnings,
        };
        Output {
            outcome: routed,
            events,
        }
    }

    /// Returns the latest route revision among the given services.
    pub(crate) fn newest_route_revision<'a>(
        &self,
        names: impl IntoIterator<Item = &'a ServiceName>,
    ) -> Revision {
        let routes = names.into_iter().filter_map(|name| self.service(name));
        routes
            .map(Service::route_revision)
            .max()
            .unwrap_or_default()
    }
}

/// Checks that a service's route has the expected revision.
pub(crate) fn check_expected_revision(
    service: &Service,
    expected: Option<Revision>,
) -> Result<(), Rejection> {
    let current = service.route_revision();
    match expected {
        Some(expected) if expected != current => Err(Rejection::RevisionMismatch {
            service: service.name().clone(),
            expected,
            current,
            last: service
                .history()
                .next()
                .map_or_else(String::new, ToString::to_string),
        }),
        _ => Ok(()),
    }
}

/// Checks that a request lists 1 to [`SERVICES_PER_CHANGE_MAX`] services, with no duplicates.
pub(crate) fn check_service_list<'a>(
    names: impl ExactSizeIterator<Item = &'a ServiceName>,
    field: &str,
) -> Result<Vec<&'a ServiceName>, Invalid> {
    let count = names.len();
    if count == 0 || count > SERVICES_PER_CHANGE_MAX {
        let value = format_args!("{count} services");
        return Err(Invalid::new(field, value, "must list 1 to 64 services"));
    }

    let mut seen_names = BTreeSet::new();
    let mut unique = Vec::with_capacity(count);
    for name in names {
        if !seen_names.insert(name) {
            return Err(Invalid::new(
                field,
                name,
                "must not contain duplicate services",
            ));
        }
        unique.push(name);
    }
    Ok(unique)
}
