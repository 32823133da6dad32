//! `trimtab.v1.Routing`: changes of routes, their history, and descriptions of services.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};
use trimtab_proto::v1::routing_server::Routing;
use trimtab_proto::v1::{
    AcksRequest, AcksResponse, AdjustInstanceRequest, AdjustInstanceResponse, DescribeAllRequest,
    DescribeAllResponse, DescribeRequest, DescribeResponse, ForgetRequest, ForgetResponse,
    GetRevisionRequest, GetRevisionResponse, GetRouteRequest, GetRouteResponse, HistoryRequest,
    HistoryResponse, RollbackRequest, RollbackResponse, ShiftRequest, ShiftResponse,
    TeardownRequest, TeardownResponse,
};
use trimtab_registry::command::{Command, SERVICES_PER_CHANGE_MAX, Shift, Teardown};
use trimtab_registry::name::ServiceName;
use trimtab_registry::outcome::{Effect, Outcome, Routed};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::admin::acks;
use crate::admin::alarms::mass_expiry;
use crate::admin::describe::{ServiceDetails, describe};
use crate::admin::describe_all;
use crate::admin::error_rate_guard;
use crate::admin::stored_state::StoredState;
use crate::admin::teardown_guard::{InUse, QUIET_DEFAULT, TeardownCheck};
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::replica::context::Context;
use crate::replica::errors::{from_invalid, not_ready, unexpected_outcome};

/// A stream of acks counts as this number of subscriptions. Each round of it is a request to all
/// replicas.
const ACKS_SUBSCRIPTIONS: usize = 512;

/// How long a shift waits for the load reported to other replicas.
const LOADS_WITHIN: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct RoutingService {
    context: Context,
    /// Held while a service is described. The description of a large service takes milliseconds,
    /// and many at a time would delay the heartbeats between replicas.
    describing: Arc<Mutex<()>>,
}

impl RoutingService {
    pub fn new(context: Context) -> RoutingService {
        RoutingService {
            context,
            describing: Arc::default(),
        }
    }

    /// Executes a command, or only checks it.
    async fn decide(&self, command: Command, dry_run: bool) -> Result<Outcome, Status> {
        Ok(if dry_run {
            self.context.handle.dry_run(command).await?
        } else {
            self.context.handle.propose(command).await?
        })
    }

    /// The view after all acknowledged writes.
    async fn current(&self, service: &ServiceName) -> Result<ServiceView, Status> {
        self.context.handle.operator_read_barrier().await?;
        self.applied(service)
    }

    /// The view that this replica has applied.
    fn applied(&self, service: &ServiceName) -> Result<ServiceView, Status> {
        let published = self.context.views.latest(service);
        match published.present() {
            Some(present) => Ok(present.view.clone()),
            None => Err(self.context.unknown_service(service)),
        }
    }

    /// The parts of a service's state that are not in its view.
    async fn stored(&self, service: &ServiceName) -> StoredState {
        let (name, now_ms) = (service.clone(), self.context.now_ms());
        let read = move |registry: &Registry| StoredState::of(registry, &name, now_ms);
        self.context.handle.read(read).await.unwrap_or_default()
    }

    /// Finds a release that would get more calls although it clearly fails more of them. Load is
    /// not part of the replicated state, so `apply` cannot check this.
    async fn find_failures(&self, shift: &Shift) -> Result<(Option<String>, Vec<String>), Status> {
        let routes = shift.shifts.iter().map(|shift| (shift.service.clone(), 0));
        let routes: Vec<(ServiceName, u64)> = routes.collect();
        let observation = self
            .context
            .ack_collector
            .summary(&routes, LOADS_WITHIN)
            .await;
        let silent = observation.silent.iter().map(|replica| {
            format!("replica {replica} did not answer: failed calls that its callers reported are not known")
        });
        let silent = silent.collect();
        if !error_rate_guard::may_refuse(&observation) {
            return Ok((None, silent));
        }
        // A dry run returns the resulting weights, also for an even share, and detects repeated
        // requests. `force` skips the other guards, which are checked later.
        let mut plan = shift.clone();
        plan.change.force = true;
        match self.decide(Command::Shift(plan), true).await? {
            Outcome::Shifted(planned) if planned.effect == Effect::Changed => {
                let failures = error_rate_guard::find(&planned.changes, &observation);
                Ok((failures, silent))
            }
            _ => Ok((None, silent)),
        }
    }

    /// Refuses a teardown while callers may still use the group. Sets the expected route revision
    /// to the one that was checked. Returns warnings.
    async fn check_unused(
        &self,
        teardown: &mut Teardown,
        quiet: Option<Duration>,
    ) -> Result<Vec<String>, Status> {
        let view = self.current(&teardown.service).await?;
        let route_revision = *teardown.expected.get_or_insert(view.route_revision);
        if teardown.change.force {
            return Ok(Vec::new());
        }
        let end_streams_after = Duration::from_millis(teardown.end_streams_after_ms);
        let guard = TeardownCheck {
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
        let observation = self.context.ack_collector.collect(&services).await;
        guard.check(&observation).map_err(|in_use| match in_use {
            InUse::ForNow(reason) => not_ready(Status::failed_precondition(reason)),
            InUse::ByName(reason) => Status::failed_precondition(reason),
        })
    }
}

fn routed(routed: &Routed) -> (u64, Vec<trimtab_proto::v1::RouteChange>) {
    let changes = routed.changes.iter();
    (
        routed.revision.0,
        changes.map(|change| convert::change(change)).collect(),
    )
}

type AcksStream = Pin<Box<dyn Stream<Item = Result<AcksResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Routing for RoutingService {
    async fn shift(
        &self,
        request: Request<ShiftRequest>,
    ) -> Result<Response<ShiftResponse>, Status> {
        let identity = ClientConnection::of(request.extensions())?.proven()?;
        let request = request.into_inner();
        let dry_run = is_dry_run(request.options.as_ref());
        let command =
            convert::shift(request, identity, self.context.now_ms()).map_err(from_invalid)?;
        let (failures, silent) = self.find_failures(&command).await?;
        if let (Some(failures), false) = (&failures, command.change.force) {
            let hint = "To change the route anyway, use --force";
            return Err(Status::failed_precondition(format!("{failures}. {hint}")));
        }
        match self.decide(Command::Shift(command), dry_run).await? {
            Outcome::Shifted(outcome) => {
                let (revision, changes) = routed(&outcome);
                let silent = silent.into_iter().filter(|_| !changes.is_empty());
                let warnings = outcome.warnings.into_iter().chain(failures).chain(silent);
                let warnings = warnings.collect();
                Ok(Response::new(ShiftResponse {
                    revision,
                    changes,
                    warnings,
                }))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn rollback(
        &self,
        request: Request<RollbackRequest>,
    ) -> Result<Response<RollbackResponse>, Status> {
        let identity = ClientConnection::of(request.extensions())?.proven()?;
        let request = request.into_inner();
        let dry_run = is_dry_run(request.options.as_ref());
        let command =
            convert::rollback(request, identity, self.context.now_ms()).map_err(from_invalid)?;
        match self.decide(Command::Rollback(command), dry_run).await? {
            Outcome::RolledBack(outcome) => {
                let (revision, changes) = routed(&outcome);
                Ok(Response::new(RollbackResponse {
                    revision,
                    changes,
                    warnings: outcome.warnings,
                }))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn teardown(
        &self,
        request: Request<TeardownRequest>,
    ) -> Result<Response<TeardownResponse>, Status> {
        let identity = ClientConnection::of(request.extensions())?.proven()?;
        let request = request.into_inner();
        let dry_run = is_dry_run(request.options.as_ref());
        let quiet = request.quiet.map(|quiet| {
            trimtab_proto::duration::parse(&quiet).ok_or_else(|| {
                let seconds = format_args!("{} s", quiet.seconds);
                from_invalid(Invalid::new("quiet", seconds, "must not be negative"))
            })
        });
        let quiet = quiet.transpose()?;
        let mut command =
            convert::teardown(request, identity, self.context.now_ms()).map_err(from_invalid)?;
        // The dry run comes first, because the reasons of `apply` are more precise.
        self.decide(Command::Teardown(command.clone()), true)
            .await?;
        let notes = self.check_unused(&mut command, quiet).await?;
        match self.decide(Command::Teardown(command), dry_run).await? {
            Outcome::TornDown {
                revision,
                instances,
                warnings,
            } => Ok(Response::new(TeardownResponse {
                revision: revision.0,
                instances,
                warnings: warnings.into_iter().chain(notes).collect(),
            })),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn adjust_instance(
        &self,
        request: Request<AdjustInstanceRequest>,
    ) -> Result<Response<AdjustInstanceResponse>, Status> {
        let identity = ClientConnection::of(request.extensions())?.proven()?;
        let request = request.into_inner();
        let dry_run = is_dry_run(request.options.as_ref());
        let command =
            convert::adjust(request, identity, self.context.now_ms()).map_err(from_invalid)?;
        match self
            .decide(Command::AdjustInstance(command), dry_run)
            .await?
        {
            Outcome::Adjusted {
                revision,
                instance,
                warnings,
            } => Ok(Response::new(AdjustInstanceResponse {
                revision: revision.0,
                instance: instance.map(|instance| convert::instance(&instance)),
                warnings,
            })),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn forget(
        &self,
        request: Request<ForgetRequest>,
    ) -> Result<Response<ForgetResponse>, Status> {
        let identity = ClientConnection::of(request.extensions())?.proven()?;
        let request = request.into_inner();
        let dry_run = is_dry_run(request.options.as_ref());
        let command =
            convert::forget(request, identity, self.context.now_ms()).map_err(from_invalid)?;
        match self.decide(Command::Forget(command), dry_run).await? {
            Outcome::Forgotten { revision, services } => {
                let forgotten: Vec<String> = services.iter().map(ToString::to_string).collect();
                Ok(Response::new(ForgetResponse {
                    revision: revision.0,
                    forgotten,
                }))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn get_revision(
        &self,
        _request: Request<GetRevisionRequest>,
    ) -> Result<Response<GetRevisionResponse>, Status> {
        let revision = self.context.handle.revision().await?;
        Ok(Response::new(GetRevisionResponse { revision }))
    }

    async fn get_route(
        &self,
        request: Request<GetRouteRequest>,
    ) -> Result<Response<GetRouteResponse>, Status> {
        let service = ServiceName::parse(&request.get_ref().service).map_err(from_invalid)?;
        self.context.require_caught_up()?;
        let possibly_stale = self.context.possibly_stale();
        let view = self.applied(&service)?;
        Ok(Response::new(GetRouteResponse {
            possibly_stale,
            route: Some(convert::route(&view.route)),
            route_revision: view.route_revision.0,
        }))
    }

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        let request = request.into_inner();
        let service = ServiceName::parse(&request.service).map_err(from_invalid)?;
        self.context.require_caught_up()?;
        let limit = match request.limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let possibly_stale = self.context.possibly_stale();
        let name = service.clone();
        let changes = self
            .context
            .handle
            .read(move |registry| {
                let service = registry.service(&name)?;
                let changes = service.history().chain(service.other_changes());
                let mut changes: Vec<_> = changes.cloned().collect();
                changes.sort_by_key(|change| std::cmp::Reverse(change.revision));
                changes.truncate(limit);
                Some(changes)
            })
            .await?
            .ok_or_else(|| self.context.unknown_service(&service))?;
        Ok(Response::new(HistoryResponse {
            possibly_stale,
            changes: changes
                .iter()
                .map(|change| convert::change(change))
                .collect(),
        }))
    }

    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<DescribeResponse>, Status> {
        let service = ServiceName::parse(&request.get_ref().service).map_err(from_invalid)?;
        self.context.require_caught_up()?;
        let possibly_stale = self.context.possibly_stale();
        let view = self.applied(&service)?;
        let services = std::slice::from_ref(&service);
        let observation = self.context.ack_collector.collect(services).await;
        let mut mass_expiries = mass_expiry::own_of(&self.context, services);
        mass_expiries.extend_from_slice(&observation.mass_expiries);
        let mut stored = self.stored(&service).await;
        let drained = std::mem::take(&mut stored.drained);
        let _describing = self.describing.lock().await;
        let details = ServiceDetails::new(&self.context, &service, stored, &mass_expiries);
        let mut described = describe(&view, &observation, &details);
        let own = self.context.alarms(possibly_stale);
        described.alarms.splice(0..0, own);
        for (status, (group, _)) in described.groups.iter_mut().zip(&view.groups) {
            let left = (self.context.keepalives).drain_left(&(service.clone(), group.clone()));
            status.streams_end_within = left.map(convert::duration);
        }
        Ok(Response::new(DescribeResponse {
            possibly_stale,
            mass_expiries,
            drained,
            ..described
        }))
    }

    async fn describe_all(
        &self,
        request: Request<DescribeAllRequest>,
    ) -> Result<Response<DescribeAllResponse>, Status> {
        let page = describe_all::page(&self.context, request.into_inner()).await?;
        Ok(Response::new(page))
    }

    type AcksStream = AcksStream;

    async fn acks(&self, request: Request<AcksRequest>) -> Result<Response<AcksStream>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let request = request.into_inner();
        if request.services.is_empty() || request.services.len() > SERVICES_PER_CHANGE_MAX {
            return Err(from_invalid(Invalid::new(
                "services",
                request.services.len(),
                "must be 1 to 64",
            )));
        }
        let services = request.services.iter().map(|name| ServiceName::parse(name));
        let services: BTreeSet<ServiceName> =
            services.collect::<Result<_, _>>().map_err(from_invalid)?;
        let subscriptions = client.subscribe(ACKS_SUBSCRIPTIONS)?;
        let followed = acks::follow(
            self.context.clone(),
            services.into_iter().collect(),
            request.revision,
            client,
            subscriptions,
        );
        Ok(Response::new(Box::pin(followed)))
    }
}

fn is_dry_run(options: Option<&trimtab_proto::v1::ChangeOptions>) -> bool {
    options.is_some_and(|options| options.dry_run)
}
