//! Rejections: why a command changed nothing, and what the user can do about
//! it.

mod deploy;
mod next_steps;
mod rollout;
mod too_few_ready;

use std::fmt;

use thiserror::Error;

use crate::model::name::{GroupName, InstanceId, ServiceName};
use crate::model::notice::{NextStep, Verb};
use crate::model::revision::Revision;
use crate::model::source::{SourceName, SourceNamespace};
use crate::model::text::Identity;
use crate::plural::pluralize;

pub use crate::model::validation_error::Invalid;
pub use deploy::DeployRejection;
pub use rollout::RolloutRejection;
pub use too_few_ready::{Requirement, TooFewReady};

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// A value in the command is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),

    /// The service, group, instance or lease does not exist.
    #[error(transparent)]
    NotFound(#[from] Missing),

    /// A rollout forbids the command, or a command about a rollout is not possible.
    #[error(transparent)]
    Rollout(#[from] RolloutRejection),

    /// A step of a deploy is out of order, or conflicts with another deploy.
    #[error(transparent)]
    Deploy(#[from] DeployRejection),

    /// The route has another revision than the request expects.
    #[error(
        "the route of service {service} is at revision {current}, not {expected}: its last change was {last}. If you still want your change, repeat it and expect revision {current}"
    )]
    RevisionMismatch {
        /// The service.
        service: ServiceName,
        /// The expected revision.
        expected: Revision,
        /// The current revision.
        current: Revision,
        /// A description of the last change.
        last: String,
    },

    /// A group that gains weight has too few ready instances or too little
    /// ready capacity.
    #[error("{0}. Start more instances")]
    TooFewReady(Box<TooFewReady>),

    /// The group of a new rule has no ready instance.
    #[error(
        "group {group} of service {service} has no ready instance, so it cannot take the calls of a rule. \
         Start an instance"
    )]
    RuleWithoutInstance {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
    },

    /// A canary needs another group that takes the rest.
    #[error(
        "group {group} cannot share the calls of service {service}: no other group with weight {}",
        if *.requires_ready { "has a ready instance" } else { "exists" }
    )]
    NoOtherGroup {
        /// The service.
        service: ServiceName,
        /// The canary.
        group: GroupName,
        /// Whether other groups have weight, but no ready instance.
        requires_ready: bool,
    },

    /// The group is being torn down. It accepts no instances and no weight.
    #[error(
        "group {group} of service {service} is being torn down: \
         use another group, or wait until its instances are gone"
    )]
    GroupRetiring {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
    },

    /// The group has the instances of another region.
    #[error(
        "group {0} has the instances of another region. It gets calls only when no local instance \
         is ready, and only its link can change it"
    )]
    GroupRemote(GroupName),

    /// The group was rolled back, and the change is not a retry.
    #[error("group {group} of service {service} was taken back by {by}. Nothing was changed")]
    RolledBack {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
        /// A description of the rollback, with its author and reason.
        by: String,
    },

    /// The group cannot be torn down while it has weight.
    #[error(
        "group {group} of service {service} still gets {}% of the calls: {}",
        percent(*.weight),
        if *.only { "it is the only group, so its teardown ends the service" } else { "give them to another group first" }
    )]
    GroupHasWeight {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
        /// The weight of the group, in parts per 10,000.
        weight: u32,
        /// Whether this is the service's only group. Then `force` tears it
        /// down.
        only: bool,
    },

    /// The change would leave the service without a ready instance.
    #[error(
        "without {description}, service {service} has no ready instance, and all its calls fail unless they can go to another region. Start other instances first"
    )]
    LastReady {
        /// The service.
        service: ServiceName,
        /// The instances that would leave, for example "instance i1".
        description: String,
    },

    /// The rollback has no route to restore, or it is not certain which route
    /// is the right one.
    #[error("{cause}. Nothing was changed")]
    RollbackBlocked {
        /// Why no route is restored.
        cause: RollbackBlocked,
        /// What an operator may do instead.
        choices: Vec<NextStep>,
    },

    /// The requested revision is not in the history.
    #[error(
        "revision {revision} is not in the history of service {service}, \
         which holds {}",
        describe_span(*.oldest, *.newest)
    )]
    NotInHistory {
        /// The service.
        service: ServiceName,
        /// The requested revision.
        revision: Revision,
        /// The oldest change in the history.
        oldest: Option<Revision>,
        /// The newest change in the history.
        newest: Option<Revision>,
    },

    /// A group of the route to restore is gone.
    #[error(
        "cannot restore the route of revision {revision} of service {service}: its group {group} {}",
        .reason
    )]
    GroupGone {
        /// The service.
        service: ServiceName,
        /// The revision whose route was to be restored.
        revision: Revision,
        /// The group.
        group: GroupName,
        /// What happened to the group.
        reason: GoneReason,
    },

    /// The request id belongs to another request.
    #[error(
        "request id {request_id:?} was already used for another change: {earlier}. Nothing was changed now. Use a new id"
    )]
    RequestIdReused {
        /// The id.
        request_id: String,
        /// A description of the request that used the id.
        earlier: String,
    },

    /// Another request about the same route or instance was answered after this
    /// one started.
    #[error(
        "service {service} was changed after this request started: {newer}; {now}. Repeat your change if you still want it"
    )]
    Superseded {
        /// The service.
        service: ServiceName,
        /// A description of the newer request.
        newer: String,
        /// A description of the current route or instance.
        now: String,
    },

    /// The request was delayed, and applying it now could undo a newer change.
    #[error(
        "the request to {description} was overtaken by a newer change, and had no effect; retry it if it's still needed"
    )]
    Overtaken {
        /// A description of the request.
        description: String,
    },

    /// A repeated request was carried out before, and a later change has undone it.
    #[error(
        "request {request_id:?} ({description}) was carried out before, and a later change has undone it. Nothing was changed now. To do it again, use a new id"
    )]
    Undone {
        /// The id.
        request_id: String,
        /// A description of the request.
        description: String,
    },

    /// The registry does not know all requests that were answered since this
    /// one started.
    #[error(
        "this request to service {service} started at revision {started}, and the registry does not know all requests since then. Check the service, then repeat the request"
    )]
    StartedTooEarly {
        /// The service.
        service: ServiceName,
        /// The registry's revision when the request started.
        started: Revision,
    },

    /// A limit of the registry is reached.
    #[error("{description} has reached the limit of {limit}: {remedy}")]
    Full {
        /// The quantity that reached its limit.
        description: String,
        /// The limit.
        limit: u64,
        /// What the user can do.
        remedy: String,
        /// The action that carries out the remedy, if there is one.
        verb: Option<Verb>,
    },

    /// A service to forget has instances.
    #[error(
        "service {service} has {}. Only a service without instances can be forgotten", pluralize(.instances, "instance")
    )]
    InUse {
        /// The service.
        service: ServiceName,
        /// The number of instances that the service has.
        instances: u32,
    },

    /// A service to forget has no instance now, but has changed since the request started.
    #[error(
        "service {0} was in use after this request started. Repeat it if you still want to forget the service"
    )]
    ConcurrentUse(ServiceName),

    /// The service belongs to other namespaces, or existed before.
    #[error(
        "service {service} does not accept instances of {from}. They would get a share of all its calls, \
         so another environment needs its own registry"
    )]
    NamespaceNotAllowed {
        /// The service.
        service: ServiceName,
        /// The namespace of the instance.
        from: SourceNamespace,
    },

    /// The instance id is in use by another owner. An id belongs either to one source or to
    /// instances that register themselves.
    #[error(
        "instance {instance} of service {service} was registered in another way, or by another source: use another id"
    )]
    IdTaken {
        /// The service.
        service: ServiceName,
        /// The instance.
        instance: InstanceId,
    },

    /// The leader that accepted the stream of a source was replaced.
    #[error("another replica has become leader: send the instances to it")]
    LeaderChanged,

    /// Operators cannot revoke their own identity.
    #[error("{0} is your own identity: another operator must revoke it")]
    OwnIdentity(Identity),

    /// The client that requests the change has a revoked identity.
    #[error("{0} is revoked")]
    Revoked(Identity),

    /// Some replicas run a release that does not know the command.
    #[error(
        "this needs cluster version {needed}, and the cluster has version {current}: run the same \
         release on all replicas, then finalize the upgrade"
    )]
    ClusterVersion {
        /// The lowest version in which the command may be used.
        needed: u32,
        /// The version of the cluster.
        current: u32,
    },

    /// The request was refused before, and is still refused.
    #[error("{}", .0.reason)]
    Replayed(StoredRejection),
}

/// What a client can do about a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// Change the state first, or override the guard.
    Rejected,
    /// Correct the request.
    Invalid,
    /// Ask for something that exists.
    NotFound,
    /// Delete something first.
    Full,
    /// Read the state again: another request came first.
    Outdated,
    /// Wait: the same request can succeed later.
    NotReady,
}

/// A rejection as the registry remembers it for repeated requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRejection {
    /// What the client can do.
    pub kind: RejectionKind,
    /// The text of the rejection.
    pub reason: String,
    /// See [`Rejection::overrides`].
    pub overrides: Vec<String>,
    /// See [`Rejection::next_steps`].
    pub next_steps: Vec<NextStep>,
}

impl Rejection {
    /// The fields of the request that overrule this rejection. One of them is enough.
    pub fn overrides(&self) -> Vec<&str> {
        match self {
            Self::TooFewReady(_) => vec!["min_ready", "force"],
            Self::RuleWithoutInstance { .. }
            | Self::GroupHasWeight { only: true, .. }
            | Self::LastReady { .. }
            | Self::RollbackBlocked {
                cause: RollbackBlocked::NoneReady { .. } | RollbackBlocked::NewerRelease { .. },
                ..
            }
            | Self::Deploy(DeployRejection::BakeNotPassed { .. })
            | Self::Rollout(
                RolloutRejection::RaisesCanary { .. } | RolloutRejection::NotReady(_),
            ) => {
                vec!["force"]
            }
            Self::RolledBack { .. }
            | Self::Deploy(
                DeployRejection::AlreadyReplaced { .. } | DeployRejection::Withdrawn { .. },
            ) => {
                vec!["retry"]
            }
            Self::Rollout(RolloutRejection::Other { .. })
            | Self::Deploy(DeployRejection::OtherCanary { .. }) => vec!["replace"],
            Self::Replayed(rejection) => rejection.overrides.iter().map(String::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// What a client can do about this rejection.
    pub fn kind(&self) -> RejectionKind {
        match self {
            Self::Invalid(_) => RejectionKind::Invalid,
            Self::NotFound(_) | Self::NotInHistory { .. } => RejectionKind::NotFound,
            Self::Full { .. } => RejectionKind::Full,
            Self::RevisionMismatch { .. }
            | Self::Superseded { .. }
            | Self::Undone { .. }
            | Self::Overtaken { .. }
            | Self::LeaderChanged
            | Self::StartedTooEarly { .. } => RejectionKind::Outdated,
            Self::TooFewReady(_)
            | Self::RuleWithoutInstance { .. }
            | Self::RollbackBlocked {
                cause: RollbackBlocked::NoneReady { .. },
                ..
            } => RejectionKind::NotReady,
            Self::NoOtherGroup { .. }
            | Self::GroupRetiring { .. }
            | Self::GroupRemote(_)
            | Self::RolledBack { .. }
            | Self::GroupHasWeight { .. }
            | Self::LastReady { .. }
            | Self::RollbackBlocked { .. }
            | Self::GroupGone { .. }
            | Self::InUse { .. }
            | Self::ConcurrentUse(_)
            | Self::NamespaceNotAllowed { .. }
            | Self::IdTaken { .. }
            | Self::OwnIdentity(_)
            | Self::Revoked(_)
            | Self::ClusterVersion { .. }
            | Self::Deploy(_)
            | Self::RequestIdReused { .. } => RejectionKind::Rejected,
            Self::Rollout(rejection) => rejection.kind(),
            Self::Replayed(rejection) => rejection.kind,
        }
    }
}

impl From<&Rejection> for StoredRejection {
    fn from(rejection: &Rejection) -> Self {
        Self {
            kind: rejection.kind(),
            reason: rejection.to_string(),
            next_steps: rejection.next_steps(),
            overrides: rejection
                .overrides()
                .into_iter()
                .map(str::to_owned)
                .collect(),
        }
    }
}

/// Why a rollback restores no route.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RollbackBlocked {
    /// No canary, shift or switch is known that moved traffic to another group.
    #[error("the registry knows no earlier route of service {0}")]
    FirstRoute(ServiceName),
    /// No canary, shift or switch is known that gave the group its traffic.
    #[error("the registry knows no route of service {service} without group {group}")]
    FirstGroup {
        /// The service.
        service: ServiceName,
        /// The group to take back.
        group: GroupName,
    },
    /// The last raise may have replaced a bad release with an older one.
    #[error(
        "{change} gave calls of service {service} back to {}: to undo it may bring a bad release \
         back",
        list(.groups)
    )]
    Returned {
        /// The service.
        service: ServiceName,
        /// The groups that got traffic again.
        groups: Vec<GroupName>,
        /// A description of the change.
        change: String,
    },
    /// A rule gave calls to a dark group after the last raise. Either release may be meant.
    #[error(
        "a rule sends calls of service {service} to {group}, which has no weight: it is not clear \
         which group to take back"
    )]
    NewerRule {
        /// The service.
        service: ServiceName,
        /// The group of the rule.
        group: GroupName,
    },
    /// All groups of the earlier route are gone or rolled back, and no standby group runs.
    #[error(
        "the earlier route of service {service} used {}, which was rolled back or torn down since",
        list(.groups)
    )]
    GroupsGone {
        /// The service.
        service: ServiceName,
        /// The groups.
        groups: Vec<GroupName>,
    },
    /// Only a newer release is left to take the calls. It may be the bad one.
    #[error(
        "{group} is a newer release of service {service}, and this would give it {}% of the calls",
        percent(*.weight)
    )]
    NewerRelease {
        /// The service.
        service: ServiceName,
        /// The newer release.
        group: GroupName,
        /// The weight that the newer release would get, in parts per 10,000.
        weight: u32,
    },
    /// The earlier route has no ready instance.
    #[error(
        "the calls of service {service} would go to {}, where no instance is ready: start instances",
        list(.groups)
    )]
    NoneReady {
        /// The service.
        service: ServiceName,
        /// The groups.
        groups: Vec<GroupName>,
    },
}

/// Something that a command needs and that does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Missing {
    /// No such service.
    #[error("service {0} is not registered")]
    Service(ServiceName),
    /// The service has instances, but no route yet.
    #[error(
        "service {0} has no route yet, because none of its instances was ready. Look at the logs of its instances"
    )]
    Route(ServiceName),
    /// No such source.
    #[error("source {0} is not known")]
    Source(SourceName),
    /// No such group.
    #[error("service {service} has no group {group}; it has {}", list(.known))]
    Group {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
        /// Some of the service's groups.
        known: Vec<GroupName>,
    },
    /// No such instance.
    #[error("service {service} has no instance {instance}")]
    Instance {
        /// The service.
        service: ServiceName,
        /// The instance.
        instance: InstanceId,
    },
    /// The lease has ended.
    #[error("lease {lease} of instance {instance} of service {service} has ended: register again")]
    Lease {
        /// The service.
        service: ServiceName,
        /// The instance.
        instance: InstanceId,
        /// The lease.
        lease: Revision,
    },
}

/// What happened to a group of an earlier route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoneReason {
    /// The group is being torn down.
    Retiring,
    /// The group was torn down, or removed because there were too many groups.
    Forgotten,
    /// The group was removed. Another group with the same name exists since this revision.
    Replaced(Revision),
}

impl fmt::Display for GoneReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GoneReason::Retiring => f.write_str("is being torn down"),
            GoneReason::Forgotten => f.write_str("was torn down"),
            GoneReason::Replaced(revision) => write!(
                f,
                "was torn down (a new group got its name at revision {revision})"
            ),
        }
    }
}

/// Formats basis points as percent, for example "12.5" or "100".
pub fn percent(basis_points: u32) -> String {
    let whole = basis_points / 100;
    let rest = basis_points % 100;
    let text = format!("{whole}.{rest:02}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn list(groups: &[GroupName]) -> String {
    if groups.is_empty() {
        return "none".to_owned();
    }
    let names: Vec<&str> = groups.iter().map(GroupName::as_str).collect();
    names.join(", ")
}

fn describe_span(oldest: Option<Revision>, newest: Option<Revision>) -> String {
    match (oldest, newest) {
        (Some(oldest), Some(newest)) => format!("changes from {oldest} to {newest}"),
        _ => "no changes".to_owned(),
    }
}
