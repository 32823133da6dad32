//! Changes by operators: shift, rollback, teardown, drain and forget, each behind its guards.

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::Status;
use trimtab_proto::error_details::Reason;
use trimtab_proto::eureka;
use trimtab_proto::v1::{
    AdjustInstanceRequest, AdjustInstanceResponse, ChangeOptions, ForgetRequest, ForgetResponse,
    RollbackRequest, RollbackResponse, RouteChange, ShiftRequest, ShiftResponse, TeardownRequest,
    TeardownResponse,
};
use trimtab_registry::command::{Command, Shift, Teardown};
use trimtab_registry::outcome::{Effect, Outcome, Routed};
use trimtab_registry::rejection::Invalid;

use crate::advice;
use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome, unless_forced};
use crate::monitor::unsupported_settings;
use crate::operations::Operations;
use crate::operations::error_rate_guard;
use crate::operations::principal::Principal;
use crate::operations::teardown_guard::{InUse, QUIET_DEFAULT, TeardownCheck};
use crate::raft::transport::query::ASK_TIMEOUT;
use crate::wall_clock;

/// How long a shift waits for the load reported to other replicas.
const LOADS_WITHIN: Duration = Duration::from_millis(500);

impl Operations {
    /// Changes routes. Refuses to give more calls to a release that is clearly worse.
    pub(crate) async fn shift(
        &self,
        client: Principal,
        request: ShiftRequest,
    ) -> Result<ShiftResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::shift(request, client.identity(), wall_clock::now_ms())
            .map_err(from_invalid)?;
        let (failures, mut notes) = self.find_failures(&client, &command).await?;
        notes.extend(
            command
                .shifts
                .iter()
                .filter_map(|shift| self.instances.imported.lock().warning(&shift.service)),
        );
        if let (Some(failures), false) = (&failures, command.change.force) {
            return Err(unless_forced(Reason::Refused, failures.clone()));
        }
        match self
            .decide_for(&client, Command::Shift(command), dry_run)
            .await?
        {
            Outcome::Shifted(outcome) => {
                let (revision, changes) = routed(&outcome);
                let notes = notes.into_iter().filter(|_| !changes.is_empty());
                let unsupported = self.find_unsupported(&outcome).await;
                let others = failures.into_iter().chain(notes).chain(unsupported);
                let warnings = advice::warnings(&outcome.warnings, others);
                Ok(ShiftResponse {
                    revision,
                    changes,
                    warnings,
                    dry_run,
                })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Takes calls back from a group, or restores an earlier route.
    pub(crate) async fn rollback(
        &self,
        client: Principal,
        request: RollbackRequest,
    ) -> Result<RollbackResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::rollback(request, client.identity(), wall_clock::now_ms())
            .map_err(from_invalid)?;
        let before = self.cluster.raft.registry();
        // A rollback must not wait for other replicas, so it uses a status that is some seconds
        // old.
        let status = self.monitor.last_status();
        match self
            .decide_for(&client, Command::Rollback(command), dry_run)
            .await?
        {
            Outcome::RolledBack(outcome) => {
                let mut warnings = error_rate_guard::worse_controls(&before, &outcome.changes);
                if warnings.is_empty()
                    && let Some(status) = status
                {
                    warnings =
                        error_rate_guard::failing_targets(&status.services, &outcome.changes);
                }
                let (revision, changes) = routed(&outcome);
                Ok(RollbackResponse {
                    revision,
                    changes,
                    warnings: advice::warnings(&outcome.warnings, warnings),
                    dry_run,
                })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Ends a group. Refuses while callers may still use it.
    pub(crate) async fn teardown(
        &self,
        client: Principal,
        request: TeardownRequest,
    ) -> Result<TeardownResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let quiet = request.quiet.map(|quiet| {
            trimtab_proto::duration::parse(&quiet).ok_or_else(|| {
                let seconds = format_args!("{} s", quiet.seconds);
                from_invalid(Invalid::new("quiet", seconds, "must not be negative"))
            })
        });
        let quiet = quiet.transpose()?;
        let ignores_alarms = request.ignore_alarms;
        let mut command = convert::teardown(request, client.identity(), wall_clock::now_ms())
            .map_err(from_invalid)?;
        // The dry run comes first, because the reasons of `apply` are more precise.
        self.decide_for(&client, Command::Teardown(command.clone()), true)
            .await?;
        if !ignores_alarms && !command.change.force {
            self.check_way_back(&command).await?;
        }
        let mut notes = self.check_unused(&mut command, quiet).await?;
        let registry = self.cluster.raft.registry();
        let all = registry
            .service(&command.service)
            .into_iter()
            .flat_map(|service| service.instances());
        let of_eureka = all
            .filter(|instance| {
                *instance.group() == command.group
                    && instance.metadata().get(eureka::ID_KEY).is_some()
            })
            .count() as u32;
        notes.extend((of_eureka > 0).then(|| format!("Eureka has no request that stops an instance, and {} has {of_eureka}. Stop them yourself", command.group)));
        match self
            .decide_for(&client, Command::Teardown(command), dry_run)
            .await?
        {
            Outcome::TornDown {
                revision,
                instances,
                warnings,
            } => Ok(TeardownResponse {
                revision: revision.0,
                instances: instances.saturating_sub(of_eureka),
                warnings: advice::warnings(&warnings, notes),
                dry_run,
            }),
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Drains an instance, ends its drain, or overrides its capacity.
    pub(crate) async fn adjust_instance(
        &self,
        client: Principal,
        request: AdjustInstanceRequest,
    ) -> Result<AdjustInstanceResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::adjust(request, client.identity(), wall_clock::now_ms())
            .map_err(from_invalid)?;
        match self
            .decide_for(&client, Command::AdjustInstance(command), dry_run)
            .await?
        {
            Outcome::Adjusted {
                revision,
                instance,
                warnings,
            } => Ok(AdjustInstanceResponse {
                revision: revision.0,
                instance: instance.map(|instance| convert::instance(&instance)),
                warnings: advice::warnings(&warnings, []),
                dry_run,
            }),
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Deletes services without instances.
    pub(crate) async fn forget(
        &self,
        client: Principal,
        request: ForgetRequest,
    ) -> Result<ForgetResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::forget(request, client.identity(), wall_clock::now_ms())
            .map_err(from_invalid)?;
        match self
            .decide_for(&client, Command::Forget(command), dry_run)
            .await?
        {
            Outcome::Forgotten { revision, services } => {
                let forgotten: Vec<String> = services.iter().map(ToString::to_string).collect();
                Ok(ForgetResponse {
                    revision: revision.0,
                    forgotten,
                })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Executes a command, or only checks it.
    pub(super) async fn decide(&self, command: Command, dry_run: bool) -> Result<Outcome, Status> {
        Ok(if dry_run {
            self.cluster.raft.dry_run(command).await?
        } else {
            self.cluster.raft.propose(command).await?
        })
    }

    /// Finds a release that would get more calls although it is clearly worse. Load is
    /// not part of the replicated state, so `apply` cannot check this. Also returns warnings.
    async fn find_failures(
        &self,
        client: &Principal,
        shift: &Shift,
    ) -> Result<(Option<String>, Vec<String>), Status> {
        // During a rollout, `apply` refuses a shift with a better reason, or it is a repair.
        let registry = self.cluster.raft.registry();
        let services = shift.shifts.iter().map(|shift| shift.service.clone());
        let services: Vec<_> = services
            .filter(|service| registry.live_canary(service).is_none())
            .collect();
        let load = self.monitor.load(&services, LOADS_WITHIN).await;
        let silent = load.unreachable.iter();
        let silent = silent.filter(|replica| self.callers.poller.was_serving(**replica));
        let silent = silent.map(|replica| {
            format!("replica {replica} did not answer: failed calls that its callers reported are not known")
        });
        let mut warnings: Vec<String> = silent.collect();

        let mut with_findings = BTreeMap::new();
        for name in &services {
            let Ok(view) = self.callers.applied_view(name) else {
                continue;
            };
            let earlier = self.monitor.earlier_calls(&registry, name);
            let now = self.cluster.started.elapsed();
            let is_settled = self.callers.disruptions.settles_within(now, name).is_zero();
            if error_rate_guard::has_findings(&earlier.evidence(&view, load.of(name), is_settled)) {
                with_findings.insert(name, (view, earlier, is_settled));
            }
        }
        if with_findings.is_empty() {
            return Ok((None, warnings));
        }

        // A dry run returns the resulting weights, also for an even share, and detects repeated
        // requests. `force` skips the other guards, which are checked later.
        let mut plan = shift.clone();
        plan.change.force = true;
        let changes = match self.decide_for(client, Command::Shift(plan), true).await? {
            Outcome::Shifted(planned) if planned.effect == Effect::Changed => planned.changes,
            _ => return Ok((None, warnings)),
        };
        let mut failures = None;
        for change in changes.iter() {
            let name = &change.service;
            if let Some(((view, earlier, is_settled), service)) =
                with_findings.get(name).zip(registry.service(name))
            {
                let evidence = earlier.evidence(view, load.of(name), *is_settled);
                let objections = error_rate_guard::objections(change, service, &evidence);
                failures = failures.or(objections.refusal);
                warnings.extend(objections.warnings);
            }
        }
        Ok((failures, warnings))
    }

    /// Warnings about the changed settings that connected callers cannot obey.
    async fn find_unsupported(&self, outcome: &Routed) -> Vec<String> {
        let changes = outcome.changes.iter().filter_map(|change| {
            let (before, after) = (change.before.as_deref()?, &*change.after);
            unsupported_settings::may_warn(before, after).then_some((
                &change.service,
                before,
                after,
            ))
        });
        let changes: Vec<_> = changes.collect();
        if changes.is_empty() {
            return Vec::new();
        }
        let services: Vec<_> = changes.iter().map(|change| change.0.clone()).collect();
        let acks = self.callers.ack_collector.collect(&services).await;
        let warnings = changes.into_iter().flat_map(|(service, before, after)| {
            let callers: Vec<_> = acks.callers_of(service).collect();
            let warnings = unsupported_settings::warnings(before, after, &callers).into_iter();
            warnings.map(move |warning| format!("{service}: {warning}"))
        });
        warnings.collect()
    }

    /// Refuses a teardown while callers may still use the group. Sets the expected route revision
    /// to the one that was checked. Returns warnings.
    async fn check_unused(
        &self,
        teardown: &mut Teardown,
        quiet: Option<Duration>,
    ) -> Result<Vec<String>, Status> {
        self.cluster.raft.operator_read_barrier().await?;
        let view = self.callers.applied_view(&teardown.service)?;
        let route_revision = *teardown.expected.get_or_insert(view.route_revision);
        if teardown.change.force {
            return Ok(Vec::new());
        }
        let end_streams_after = Duration::from_millis(teardown.end_streams_after_ms);
        let registry = self.cluster.raft.registry();
        let changed_ms = registry
            .service(&teardown.service)
            .and_then(|service| service.history().next())
            .map_or(0, |change| change.at_ms);
        let guard = TeardownCheck {
            route_age: Duration::from_millis(wall_clock::now_ms().saturating_sub(changed_ms)),
            service: &teardown.service,
            group: &teardown.group,
            route_revision: route_revision.0,
            quiet: quiet.unwrap_or(if end_streams_after.is_zero() {
                QUIET_DEFAULT
            } else {
                Duration::ZERO
            }),
            end_streams_after,
        };
        let mut services = vec![teardown.service.clone()];
        services.extend(teardown.service.of_group(&teardown.group));
        // In this order, so that a call that ends meanwhile is in flight or in the load.
        let callers = self.callers.ack_collector.collect(&services).await;
        let load = self.monitor.load(&services, ASK_TIMEOUT).await;
        let mut warnings = guard
            .check(&callers, &load)
            .map_err(|in_use| match in_use {
                InUse::ForNow(reason) if view.route.rules.names(&teardown.group) => {
                    let list = format!("`trimtab rules {}` lists", teardown.service);
                    let message = format!("{reason}. Rules still send calls to it: {list} them");
                    unless_forced(Reason::NotReady, message)
                }
                InUse::ForNow(reason) => unless_forced(Reason::NotReady, reason),
                InUse::ByName(reason) => unless_forced(Reason::Refused, reason),
            })?;
        let bypass = self.check_bypass(&view, &teardown.group).await;
        warnings.extend(bypass.map_err(|reason| unless_forced(Reason::NotReady, reason))?);
        Ok(warnings)
    }
}

pub(super) fn routed(routed: &Routed) -> (u64, Vec<RouteChange>) {
    let changes = routed.changes.iter();
    (
        routed.revision.0,
        changes.map(|change| convert::change(change)).collect(),
    )
}

pub(super) fn is_dry_run(options: Option<&ChangeOptions>) -> bool {
    options.is_some_and(|options| options.dry_run)
}
