//! The state of services: groups, instances, weights and observed shares.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::mass_expiry::MassExpiry;
use crate::route::Route;
use crate::serde_helpers;

/// A service in the list of all services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceSummary {
    /// The name of the service.
    pub service: String,
    /// The revision of its last change.
    pub revision: u64,
    /// The number of groups.
    pub groups: u32,
    /// The number of instances.
    pub instances: u32,
    /// The number of ready instances.
    pub ready: u32,
}

/// All services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceList {
    /// Sorted by name.
    pub services: Vec<ServiceSummary>,
    /// Whether the data may be old, because the replica has no leader.
    pub possibly_stale: bool,
}

/// The view of a service: what callers receive, at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceView {
    /// The name of the service.
    pub service: String,
    /// The revision of its last change.
    pub revision: u64,
    /// The revision of its last route change.
    pub route_revision: u64,
    /// The weights and the policy.
    pub route: Route,
    /// Sorted by name.
    pub groups: Vec<ViewGroup>,
    /// Sorted by id.
    pub instances: Vec<Instance>,
    /// Whether the data may be old, because the replica has no leader.
    pub possibly_stale: bool,
}

/// A group as callers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ViewGroup {
    /// The name of the group.
    pub name: String,
    /// Its state.
    pub state: GroupState,
}

/// The state of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupState {
    /// Never carried traffic, or the change that gave it traffic was undone.
    Dark,
    /// Has weight.
    Active,
    /// Carried traffic before and has no weight now.
    Standby,
    /// A rollback took it back. It gets no calls until a shift with `retry` gives it weight.
    RolledBack,
    /// It is being torn down.
    Retiring,
    /// A state that this client does not know.
    Unknown,
}

impl fmt::Display for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Dark => "dark",
            Self::Active => "active",
            Self::Standby => "standby",
            Self::RolledBack => "rolled-back",
            Self::Retiring => "retiring",
            Self::Unknown => "unknown",
        })
    }
}

/// Whether an instance takes calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum InstanceStatus {
    /// Registered, but not ready yet.
    Starting,
    /// It takes calls.
    Ready,
    /// It sends no keepalives. It takes calls only if no instance of its group is ready.
    Suspect,
    /// It takes no new calls.
    Draining,
    /// A status that this client does not know.
    Unknown,
}

impl fmt::Display for InstanceStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Suspect => "suspect",
            Self::Draining => "draining",
            Self::Unknown => "unknown",
        })
    }
}

/// An instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Instance {
    /// Unique within the service.
    pub id: String,
    /// Its group.
    pub group: String,
    /// The `host:port` that callers connect to.
    pub address: String,
    /// Its zone; may be empty.
    pub zone: String,
    /// Its capacity relative to other instances.
    pub capacity: u32,
    /// Its status.
    pub status: InstanceStatus,
    /// Its metadata.
    pub metadata: BTreeMap<String, String>,
    /// The identity that its certificate must prove. `None`: it serves plain text.
    pub tls_identity: Option<String>,
}

/// An instance with the data that only operators see.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct InstanceDetail {
    /// The instance.
    #[serde(flatten)]
    pub instance: Instance,
    /// The number of its lease.
    pub lease: u64,
    /// Its TTL.
    #[serde(rename = "ttl_ms", serialize_with = "serde_helpers::milliseconds")]
    pub ttl: Duration,
    /// Whether an operator has drained it.
    pub drained_by_operator: bool,
    /// The capacity that an operator set.
    pub capacity_override: Option<u32>,
    /// Failed calls within [`ServiceStatus::window`], as callers reported them.
    pub errors: u64,
}

/// A drain by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DrainedInstance {
    /// The id of the instance.
    pub instance_id: String,
    /// Whether an instance of that id is registered.
    pub is_registered: bool,
    /// The start of the drain.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub at: Option<SystemTime>,
    /// The actor, as the client named it.
    pub actor: String,
    /// The identity that the certificate of the client proved; `None` without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The reason.
    pub reason: String,
    /// The end of the drain; `None`: when an operator ends it.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub until: Option<SystemTime>,
}

/// The state of a group.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct GroupStatus {
    /// The name of the group.
    pub name: String,
    /// Its state.
    pub state: GroupState,
    /// The number of instances.
    pub instances: u32,
    /// The number of ready instances.
    pub ready: u32,
    /// The number of SUSPECT instances.
    pub suspect: u32,
    /// The number of STARTING instances.
    pub starting: u32,
    /// The number of DRAINING instances.
    pub draining: u32,
    /// The capacity of all ready instances.
    pub ready_capacity: u64,
    /// The weight in basis points.
    pub intended_basis_points: u32,
    /// The observed share of calls in the window; `None` without calls, and while
    /// [`ServiceStatus::settles_within`] is set.
    pub observed_basis_points: Option<u32>,
    /// The number of calls in the window.
    pub calls: u64,
    /// The number of failed calls.
    pub errors: u64,
    /// The mean latency; `None` without calls.
    #[serde(
        rename = "latency_mean_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub latency_mean: Option<Duration>,
    /// The median latency, with an error below 50 %; `None` if no caller reported latencies.
    #[serde(
        rename = "latency_p50_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub latency_p50: Option<Duration>,
    /// The 99th percentile of the latency, with the same error.
    #[serde(
        rename = "latency_p99_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub latency_p99: Option<Duration>,
    /// The time since the last call; `None`: no call yet.
    #[serde(
        rename = "last_call_age_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub last_call_age: Option<Duration>,
    /// The number of calls in flight.
    pub in_flight: u64,
    /// During a teardown with `end_streams_after`: the time until the instances must shut down,
    /// even if calls are in flight.
    #[serde(
        rename = "streams_end_within_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub streams_end_within: Option<Duration>,
    /// The time since the last instance left; `None` while there are instances.
    #[serde(
        rename = "gone_for_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub gone_for: Option<Duration>,
}

impl GroupStatus {
    /// The rate of failed calls, 0 to 1; `None` without calls.
    pub fn error_rate(&self) -> Option<f64> {
        (self.calls > 0).then(|| self.errors as f64 / self.calls as f64)
    }
}

/// A caller that does not use this client library: a gRPC client or Envoy that watches a service by
/// xDS, or all DNS clients of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StockCaller {
    /// Unique for each connection to the registry.
    pub watcher_id: String,
    /// The program and its version, as it reports them: `gRPC Go 1.80`, `envoy 1.40`, `DNS`.
    pub kind: String,
    /// The node id in its bootstrap file.
    pub name: String,
    /// The replica that it is connected to.
    pub replica_id: u64,
    /// The newest revision that it has acknowledged.
    pub revision: u64,
    /// The reason why it refused the last update, in its own words.
    pub refusal: Option<String>,
}

/// A caller that does not use the current route yet.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct CallerBehind {
    /// The id of the process. It stays the same after a reconnect.
    pub watcher_id: String,
    /// The name of the process.
    pub name: String,
    /// The program; empty if it uses this client library.
    pub kind: String,
    /// The replica that it is connected to.
    pub replica_id: u64,
    /// The newest revision that it has acknowledged; 0: none.
    pub revision: u64,
    /// The time since the first route change that it has not acknowledged. `None`: it has not
    /// acknowledged any revision yet.
    #[serde(
        rename = "behind_for_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub behind_for: Option<Duration>,
}

/// The state of all services.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Overview {
    /// Sorted by name. Only [`AdminClient::describe`] returns the instances, the names of callers,
    /// and the calls in flight.
    ///
    /// [`AdminClient::describe`]: crate::AdminClient::describe
    pub services: Vec<ServiceStatus>,
    /// Problems of the registry that do not belong to one service.
    pub alarms: Vec<String>,
    /// Problems that do not affect calls yet.
    pub warnings: Vec<String>,
    /// Whether the data may be old, because the replica has no leader.
    pub possibly_stale: bool,
}

/// The state of one service.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ServiceStatus {
    /// The name of the service.
    pub service: String,
    /// The revision of its last change.
    pub revision: u64,
    /// The revision of its last route change.
    pub route_revision: u64,
    /// The weights and the policy.
    pub route: Route,
    /// The route that callers follow instead of `route`: the newest route that instances reported.
    /// It is set while `route` is a restored route and names a group without a ready instance.
    pub fallback_route: Option<Route>,
    /// After a restore: the remaining time for instances to register.
    #[serde(
        rename = "registers_within_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub registers_within: Option<Duration>,
    /// Sorted by name.
    pub groups: Vec<GroupStatus>,
    /// Sorted by id.
    pub instances: Vec<InstanceDetail>,
    /// The number of callers that watch it.
    pub watchers: u32,
    /// The number of these callers that use the current route.
    pub watchers_confirmed: u32,
    /// Replicas whose watchers and load reports are not included.
    pub unreachable_replicas: Vec<u64>,
    /// The period in which calls and errors are counted.
    #[serde(rename = "window_ms", serialize_with = "serde_helpers::milliseconds")]
    pub window: Duration,
    /// Descriptions of the problems, the worst problem first.
    pub alarms: Vec<String>,
    /// Callers that may be missing in these numbers, and why. The service itself has no fault.
    pub warnings: Vec<String>,
    /// Delayed removals. The alarms describe them.
    pub mass_expiries: Vec<MassExpiry>,
    /// Callers that do not use this client library, at most 100. Callers that refused an update
    /// come first, then callers that are behind.
    pub stock_callers: Vec<StockCaller>,
    /// The number of all callers that do not use this client library.
    pub stock_callers_total: u32,
    /// The number of calls in the window that found no instance. All of them failed. They are not
    /// counted for any group.
    pub no_instance_calls: u64,
    /// The time until the observed shares are known, because the route changed recently. `None`:
    /// they are known.
    #[serde(
        rename = "settles_within_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub settles_within: Option<Duration>,
    /// Callers that do not use the current route yet, at most 100. The callers that are furthest
    /// behind come first.
    pub callers_behind: Vec<CallerBehind>,
    /// Instances that operators have drained. Includes instances that are not registered now.
    pub drained: Vec<DrainedInstance>,
    /// Whether the data may be old, because the replica has no leader.
    pub possibly_stale: bool,
}

impl ServiceStatus {
    /// Whether a group with weight has a ready instance.
    pub fn is_route_ready(&self) -> bool {
        let mut weighted = self
            .groups
            .iter()
            .filter(|group| group.intended_basis_points > 0);
        weighted.any(|group| group.ready > 0)
    }

    /// The time since the last instance of the service left. `None` while there are instances or
    /// callers.
    pub fn gone_for(&self) -> Option<Duration> {
        let gone_for = self.groups.iter().map(|group| group.gone_for);
        let gone_for: Option<Vec<Duration>> = gone_for.collect();
        gone_for?.into_iter().min().filter(|_| self.watchers == 0)
    }

    /// Groups with weight that have no READY and no STARTING instance.
    pub fn lost_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        let weighted = self
            .groups
            .iter()
            .filter(|group| group.intended_basis_points > 0);
        weighted.filter(|group| group.ready + group.starting == 0)
    }

    /// Returns the group with this name.
    pub fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.name == name)
    }
}
