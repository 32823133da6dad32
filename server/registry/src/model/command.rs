//! Commands: the contents of log entries.

mod source;

use std::time::Duration;

use prost::bytes::Bytes;

use crate::model::instance::{
    BatchInstance, Capacity, DeclaredStatus, InstanceSpec, LeaseKey, Ttl,
};
use crate::model::name::{GroupName, InstanceId, ServiceName};
use crate::model::policy::RoutePolicy;
use crate::model::revision::Revision;
use crate::model::rollout::{Action, Finding, Move, Plan};
use crate::model::route::{BasisPoints, Route, Weights};
use crate::model::rule::Rules;
use crate::model::text::{Author, Identity, Reason, RequestId};
use crate::model::timestamp::Timestamp;

pub use source::{AllowSource, KnownService, RemoveSource, SyncInstances, SyncedInstance};

/// The maximum number of services in one shift, rollback or forget command.
pub const SERVICES_PER_CHANGE_MAX: usize = 64;
/// The maximum number of leases in one [`ExpireLeases`]. It keeps the log entry far below the size
/// limit of a message.
pub const LEASES_PER_EXPIRY_MAX: usize = 4_096;

/// A request to change the registry. Its values are valid. The registry decides whether the current
/// state allows it when it applies the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Register an instance.
    Register(Register),
    /// Report the status of an instance.
    SetStatus(SetStatus),
    /// Remove an instance.
    Deregister(Deregister),
    /// Mark instances SUSPECT or READY, and expire leases.
    ExpireLeases(ExpireLeases),
    /// Change routes.
    Shift(Shift),
    /// Restore routes.
    Rollback(Rollback),
    /// Tell the instances of a group to stop.
    Teardown(Teardown),
    /// Drain an instance, or change its capacity.
    AdjustInstance(AdjustInstance),
    /// Register several instances with the same attributes.
    RegisterBatch(RegisterBatch),
    /// Remove services that have no instances.
    Forget(Forget),
    /// Revoke identities, or accept them again.
    Revoke(Revoke),
    /// Start a rollout.
    StartRollout(StartRollout),
    /// Pause, resume, promote or abort a rollout.
    UpdateRollout(UpdateRollout),
    /// Apply a decision of the leader about a rollout.
    MoveRollout(MoveRollout),
    /// Record that the webhook has received a notification.
    ConfirmNotification(ConfirmNotification),
    /// Change the instances of a source.
    SyncInstances(SyncInstances),
    /// Allow or deny a namespace of a source in a service.
    AllowSource(AllowSource),
    /// Remove the instances of a source.
    RemoveSource(RemoveSource),
    /// Raise the cluster version: see [`crate::model::state::cluster_version`].
    SetClusterVersion(u32),
}

impl Command {
    /// The identity that the requesting client has proved with its certificate. `None` for
    /// decisions of a leader, and for status reports, because a revocation ends their lease.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        match self {
            Self::Register(request) => Some(&request.instance.registered_by),
            Self::RegisterBatch(request) => Some(&request.first.instance.registered_by),
            Self::Deregister(request) => Some(&request.identity),
            Self::Shift(request) => Some(&request.change.author.identity),
            Self::Rollback(request) => Some(&request.change.author.identity),
            Self::Teardown(request) => Some(&request.change.author.identity),
            Self::AdjustInstance(request) => Some(&request.change.author.identity),
            Self::Forget(request) => Some(&request.change.author.identity),
            Self::Revoke(request) => Some(&request.change.author.identity),
            Self::StartRollout(request) => Some(&request.change.author.identity),
            Self::UpdateRollout(request) => Some(&request.change.author.identity),
            Self::SyncInstances(request) => Some(&request.identity),
            Self::AllowSource(request) => Some(&request.change.author.identity),
            Self::RemoveSource(request) => Some(&request.change.author.identity),
            Self::SetStatus(_)
            | Self::ExpireLeases(_)
            | Self::MoveRollout(_)
            | Self::ConfirmNotification(_)
            | Self::SetClusterVersion(_) => None,
        }
    }
}

/// Registers an instance. Replaces an earlier registration with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    /// The service.
    pub service: ServiceName,
    /// The instance. Its status is not DRAINING.
    pub instance: InstanceSpec,
    /// How long the lease lasts without a keepalive.
    pub ttl: Ttl,
    /// The time of the request.
    pub at: Timestamp,
    /// See [`KnownRoute`].
    pub known_route: Option<Box<KnownRoute>>,
    /// The registry's revision just before the request was sent. It's rejected if the instance may
    /// have registered since. `None` skips the check.
    pub started: Option<Revision>,
}

/// The newest route of a service that an instance received from another cluster.
///
/// A new cluster that replaces a lost one does not know which group had the
/// traffic: see `reported_routes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownRoute {
    /// The id of the cluster that sent the route. 0 for a guess, and for a route from a snapshot.
    pub cluster: u64,
    /// The revision of the route in that cluster.
    pub revision: Revision,
    /// When the instance received the route.
    pub received_at: Timestamp,
    /// The weights.
    pub weights: Weights,
    /// The policy.
    pub policy: RoutePolicy,
    /// See [`crate::model::view::ServiceView::first_registration_at`].
    pub first_registration_at: Option<Timestamp>,
    /// The rules.
    pub rules: Rules,
    /// See [`Route::bucket_order`]. It may lack groups, or have other groups.
    pub bucket_order: Vec<GroupName>,
    /// The groups that were rolled back.
    pub rolled_back: Vec<GroupName>,
    /// See [`crate::model::view::ServiceView::release_order`].
    pub release_order: Vec<GroupName>,
    /// See [`crate::model::view::ServiceView::baseline`].
    pub baseline: Option<u64>,
}

impl KnownRoute {
    /// This route as the first route of a service.
    pub(crate) fn route(&self) -> Route {
        Route {
            weights: self.weights.clone(),
            policy: self.policy,
            rules: self.rules.clone(),
            bucket_order: self.weights.bucket_order(&self.bucket_order),
        }
    }
}

/// Registers several instances with the same attributes, all or none. This costs a fraction of
/// separate commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterBatch {
    /// The first instance, with the attributes of all.
    pub first: Register,
    /// The other instances. The command is refused if an id occurs several times.
    pub others: Vec<BatchInstance>,
}

impl From<RegisterBatch> for Command {
    fn from(batch: RegisterBatch) -> Self {
        if batch.others.is_empty() {
            Self::Register(batch.first)
        } else {
            Self::RegisterBatch(batch)
        }
    }
}

/// The status that an instance reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetStatus {
    /// The lease of the instance.
    pub lease: LeaseKey,
    /// Whether the instance can serve.
    pub status: DeclaredStatus,
    /// Why the instance is not READY.
    pub reason: Reason,
    /// The sequence number of the report. It grows with each status that the
    /// instance reports under one lease. All attempts to send a report have the
    /// same number. 0: unknown.
    pub sequence: u32,
    /// The time of the report. The history has it if the
    /// report creates the route.
    pub at: Timestamp,
}

/// Removes an instance that stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deregister {
    /// The lease of the instance.
    pub lease: LeaseKey,
    /// The time of the request.
    pub at: Timestamp,
    /// The identity of the client. Empty without TLS.
    pub identity: Identity,
    /// The exit code of the instance's program, if the program has ended by itself.
    pub exit_code: Option<u32>,
}

/// The leader's decisions about leases. Applied only in the term of that leader. A lease that has
/// changed since the decision is skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpireLeases {
    /// The term of the leader.
    pub term: u64,
    /// Leases that become SUSPECT, because their keepalives stopped.
    pub suspect: Vec<LeaseKey>,
    /// SUSPECT leases that become valid again, because their keepalives
    /// returned.
    pub revive: Vec<LeaseKey>,
    /// Leases that end, because they had no keepalive for their TTL.
    pub expire: Vec<Expiry>,
    /// The time of the decision.
    pub at: Timestamp,
}

impl ExpireLeases {
    /// The number of leases in the command.
    pub fn len(&self) -> usize {
        self.suspect.len() + self.revive.len() + self.expire.len()
    }

    /// Whether the command has no leases.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A lease that has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The lease.
    pub key: LeaseKey,
    /// The revision at which the lease became SUSPECT. The lease stays if this revision has
    /// changed.
    pub suspect_since: Revision,
}

/// The fields that all changes by operators have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The client that requests the change.
    pub author: Author,
    /// The reason for the change.
    pub reason: Reason,
    /// The time of the request.
    pub at: Timestamp,
    /// The id of the request. All attempts of a request have the same id.
    pub request_id: RequestId,
    /// Whether to override the guards that can be overridden.
    pub force: bool,
    /// Whether a shift may give weight or rules to groups that were rolled back. `force` does not
    /// allow this.
    pub retry: bool,
    /// The registry's revision when the command started, before its first
    /// attempt. The change is refused if another request about the same route
    /// or instance was answered since. `None`: not checked.
    pub started: Option<Revision>,
}

/// Changes the routes of one or several services, all or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shift {
    /// The services: 1 to [`SERVICES_PER_CHANGE_MAX`], each once.
    pub shifts: Vec<ServiceShift>,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// The change of one service's route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceShift {
    /// The service.
    pub service: ServiceName,
    /// The new weights.
    pub target: Target,
    /// The expected revision of the route. The change is refused if the route
    /// has another revision.
    pub expected: Option<Revision>,
    /// The number of ready instances that each group needs to gain weight.
    /// `None`: the group needs its share of the ready capacity that carries the
    /// traffic now.
    pub min_ready: Option<u32>,
    /// The new policy. `None`: the policy stays.
    pub policy: Option<RoutePolicy>,
    /// All new rules. `None`: the rules stay.
    pub rules: Option<Rules>,
}

/// The new weights of a shift.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Exactly these weights.
    Weights(Weights),
    /// All traffic goes to one group.
    SwitchTo(GroupName),
    /// One group gets at least a share. The other groups share the rest in their current
    /// proportion.
    Canary {
        /// The group.
        group: GroupName,
        /// The share that the group gets.
        share: Share,
        /// Whether to roll back another canary, instead of rejecting the request.
        replace: bool,
    },
    /// The weights stay. Only the policy or the rules change.
    Keep,
}

/// The share of a canary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// The group gets as much traffic per unit of ready capacity as the other
    /// groups.
    Even,
    /// This share.
    BasisPoints(BasisPoints),
}

/// Restores earlier routes of one or several services, all or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The services: 1 to [`SERVICES_PER_CHANGE_MAX`], each once.
    pub targets: Vec<RollbackTarget>,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// What to undo in one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollbackTarget {
    /// The service.
    pub service: ServiceName,
    /// What to undo.
    pub undo: Undo,
    /// The expected revision of the route. The change is refused if the route
    /// has another revision.
    pub expected: Option<Revision>,
}

/// What a rollback undoes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undo {
    /// All changes that gave a group traffic. Restores the weights of the last route in which the
    /// group had no weight, but keeps later decisions about other groups. The group is then rolled
    /// back, and its rules are removed. The policy and other rules stay. `None`: the group that a
    /// canary, shift or switch last raised from 0.
    Group(Option<GroupName>),
    /// The last change of the route, even if it only changed the policy or the rules. The
    /// next rollback of this kind undoes the change before that.
    LastChange,
    /// Every change after this revision. Restores the route of this revision.
    Since(Revision),
}

/// Tells the instances of a group to stop. The group is removed with its last
/// instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Teardown {
    /// The service.
    pub service: ServiceName,
    /// The group.
    pub group: GroupName,
    /// Whether to tear down the releases that `group` replaced, instead of `group` itself.
    pub predecessors: bool,
    /// How long the instances may stay to finish calls in flight, truncated to milliseconds.
    pub end_streams_after: Duration,
    /// The expected revision of the route. The change is refused if the route
    /// has another revision.
    pub expected: Option<Revision>,
    /// Author, reason, time and request id. `force` allows the teardown of a service's only group
    /// while it has weight. This ends the service.
    pub change: Change,
}

/// Removes services that have no instances, with their routes and their history: all or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forget {
    /// The services: 1 to [`SERVICES_PER_CHANGE_MAX`].
    pub services: Vec<ServiceName>,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// Revokes identities: the replicas refuse their connections. All or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revoke {
    /// The identities.
    pub identities: Vec<Identity>,
    /// Whether to accept the identities again, instead of revoking them.
    pub restore: bool,
    /// Author, reason and time.
    pub change: Change,
}

/// Overrides the status or the capacity that an instance reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdjustInstance {
    /// The service.
    pub service: ServiceName,
    /// The instance.
    pub instance: InstanceId,
    /// The change of the instance.
    pub adjustment: Adjustment,
    /// The expected revision of the route. The change is refused if the route
    /// has another revision.
    pub expected: Option<Revision>,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// An operator's change of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adjustment {
    /// Drain the instance for this time, truncated to milliseconds. `None`: until an
    /// undrain.
    Drain(Option<Duration>),
    /// Drain the instance for as long as its present process runs. The number identifies that
    /// process for the adapter, which ends the drain.
    DrainProcess(i64),
    /// End the drain. The status that the instance reports applies again.
    Undrain,
    /// Set the capacity. `None`: the capacity that the instance registered.
    Capacity(Option<Capacity>),
}

/// Starts one rollout for one or several services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartRollout {
    /// The services: 1 to [`SERVICES_PER_CHANGE_MAX`], each once.
    pub canaries: Vec<NewCanary>,
    /// The steps and options.
    pub plan: Plan,
    /// Whether to roll back other live rollouts of these services.
    pub replace: bool,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// A group to roll out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCanary {
    /// The service.
    pub service: ServiceName,
    /// The group.
    pub group: GroupName,
}

/// An operator's request about the newest rollout of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateRollout {
    /// One of the services of the rollout.
    pub service: ServiceName,
    /// What to do.
    pub action: Action,
    /// The expected id of the rollout. The request is refused if the rollout has another id.
    pub expected_id: Option<Revision>,
    /// The expected canary. The request is refused if the canary of the service is another group.
    pub group: Option<GroupName>,
    /// The step that a deploy job has checked. The request is refused unless the rollout waits for
    /// a check at this step.
    pub checked_step: Option<u32>,
    /// The end of the output of a deploy job's check.
    pub check_output: Option<String>,
    /// Author, reason, time and request id.
    pub change: Change,
}

/// The leader's decision about a rollout. Applied only in the term of that leader, and only if the
/// rollout has not changed since the decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveRollout {
    /// The term of the leader.
    pub term: u64,
    /// The rollout.
    pub id: Revision,
    /// The revision of the rollout at the time of the decision.
    pub from: Revision,
    /// The decision.
    pub to: Move,
    /// The reason for the decision.
    pub finding: Finding,
    /// The state of the analysis, from which the next leader continues.
    pub checkpoint: Bytes,
    /// The time of the decision.
    pub at: Timestamp,
}

/// Drops a notification of a rollout, and all earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfirmNotification {
    /// The rollout.
    pub id: Revision,
    /// The revision of the notification.
    pub revision: Revision,
}
