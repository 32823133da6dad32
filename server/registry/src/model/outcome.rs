//! Outcomes of commands.

use std::sync::Arc;

use crate::model::event::Event;
use crate::model::history::RouteChange;
use crate::model::instance::{Instance, LeaseKey};
use crate::model::name::{GroupName, InstanceId, ServiceName};
use crate::model::notice::Notice;
use crate::model::rejection::Rejection;
use crate::model::revision::Revision;
use crate::model::rollout::Rollout;

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Applied {
    /// The outcome, or why the command changed nothing.
    pub outcome: Result<Outcome, Rejection>,
    /// The effects. Empty after a rejection.
    pub events: Vec<Event>,
}

/// The outcome of a command. `revision` is the log position of the change. If nothing changed, and
/// in a dry run, `revision` is the position of the newest earlier change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The outcome of `Register`.
    Registered {
        /// The service's revision.
        revision: Revision,
        /// The new lease. 0 in a dry run.
        lease: Revision,
    },
    /// The outcome of `SetStatus`.
    StatusSet {
        /// The service's revision.
        revision: Revision,
    },
    /// The outcome of `Deregister`.
    Deregistered {
        /// The service's revision. If the service is unknown, the registry's
        /// revision.
        revision: Revision,
        /// False if the lease had already ended.
        existed: bool,
    },
    /// The outcome of `ExpireLeases`.
    LeasesExpired(ExpiryResult),
    /// The outcome of `Shift`.
    Shifted(RouteUpdate),
    /// The outcome of `Rollback`.
    RolledBack(RouteUpdate),
    /// The outcome of `Teardown`.
    TornDown {
        /// The service's revision.
        revision: Revision,
        /// The groups that are being torn down.
        groups: Vec<GroupName>,
        /// The number of instances that must stop.
        instances: u32,
        /// Warnings for the operator.
        warnings: Vec<Notice>,
    },
    /// The outcome of `AdjustInstance`.
    Adjusted {
        /// The service's revision.
        revision: Revision,
        /// The instance after the change, if it is registered.
        instance: Option<Arc<Instance>>,
        /// Warnings for the operator.
        warnings: Vec<Notice>,
    },
    /// The outcome of `Forget`.
    Forgotten {
        /// The registry's revision.
        revision: Revision,
        /// The services that were registered.
        services: Vec<ServiceName>,
    },
    /// The outcome of `Revoke`.
    Revoked {
        /// False if all identities were revoked, or restored, before.
        changed: bool,
        /// The instances that the revoked identities had registered. These instances are removed.
        removed: Vec<LeaseKey>,
    },
    /// The outcome of all commands about rollouts.
    Rollout {
        /// The rollout after the command. Its id is 0 in the dry run of a start.
        rollout: Arc<Rollout>,
        /// Whether a start found the rollout, instead of creating it.
        joined: bool,
        /// The changes of routes.
        routed: RouteUpdate,
    },
    /// The outcome of `SyncInstances`.
    Synced {
        /// The service's revision. 0 if it does not exist.
        revision: Revision,
        /// False if the registry is as before.
        changed: bool,
        /// The instances that the registry does not have, with the reason.
        rejected: Vec<(InstanceId, Rejection)>,
    },
    /// The outcome of `AllowSource` and `RemoveSource`.
    SourceChanged {
        /// False if all was as requested before.
        changed: bool,
        /// The number of instances that were removed.
        removed: u32,
    },
    /// The outcome of `SetClusterVersion`: the current version.
    ClusterVersion(u32),
}

impl Outcome {
    /// The warnings of a change of routes.
    pub(crate) fn warnings(&self) -> &[Notice] {
        match self {
            Self::Shifted(routed) | Self::RolledBack(routed) | Self::Rollout { routed, .. } => {
                &routed.warnings
            }
            _ => &[],
        }
    }
}

/// The number of leases that an `ExpireLeases` changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryResult {
    /// Leases that became SUSPECT.
    pub suspected: u32,
    /// Leases that are no longer SUSPECT.
    pub revived: u32,
    /// Leases that expired.
    pub expired: u32,
    /// Leases that changed after the leader's decision, and were skipped.
    pub stale: u32,
}

/// The outcome of a change of routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteUpdate {
    /// The revision of the change. When nothing changed, and in a dry run,
    /// the revision of the newest route among the services.
    pub revision: Revision,
    /// The changes of the routes that changed, in the order of the request.
    pub changes: Vec<Arc<RouteChange>>,
    /// Warnings for the operator.
    pub warnings: Vec<Notice>,
    /// Whether this command changed the routes.
    pub effect: Effect,
}

/// Whether a command changed a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The command changed at least one route.
    Changed,
    /// The routes were already as requested.
    Unchanged,
    /// An earlier command with the same request id changed the routes.
    Replayed,
}

/// The result of a command that was not refused.
#[derive(Debug)]
pub(crate) struct Output<O = Outcome> {
    pub(crate) outcome: O,
    pub(crate) events: Vec<Event>,
}

impl<O> Output<O> {
    /// A result without events.
    pub(crate) fn without_events(outcome: O) -> Self {
        let events = Vec::new();
        Self { outcome, events }
    }

    pub(crate) fn map<P>(self, f: impl FnOnce(O) -> P) -> Output<P> {
        Output {
            outcome: f(self.outcome),
            events: self.events,
        }
    }
}

impl Output<RouteUpdate> {
    /// Adds the changes of other routes at the same revision.
    pub(crate) fn append(&mut self, other: Self) {
        let routed = &mut self.outcome;
        routed.revision = routed.revision.max(other.outcome.revision);
        routed.changes.extend(other.outcome.changes);
        routed.warnings.extend(other.outcome.warnings);
        if !routed.changes.is_empty() {
            routed.effect = Effect::Changed;
        }
        self.events.extend(other.events);
    }
}
