//! The changes of a service: author, time, reason, and the route before and after.

use std::fmt;
use std::sync::Arc;

use crate::model::name::{GroupName, ServiceName};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::text::{Author, Reason, RequestId};
use crate::model::timestamp::Timestamp;

/// The kind of a change to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ChangeKind {
    /// The first group of the service got all traffic.
    Created,
    /// One group got a share. The other groups kept their proportions.
    Canary,
    /// New weights.
    Shift,
    /// One group got all traffic.
    Switch,
    /// An earlier route was restored.
    Rollback,
    /// The policy changed. The weights stayed.
    Policy,
    /// The rules changed. The weights stayed.
    Rules,
    /// An instance reported the route that it knew from another cluster.
    Recovered {
        /// The id of the other cluster. 0 if the route is a guess.
        cluster: u64,
        /// The revision of the route in the other cluster.
        revision: Revision,
        /// See [`crate::model::view::ServiceView::first_registration_at`].
        first_registration_at: Option<Timestamp>,
    },
    /// A group was torn down.
    Teardown,
    /// An instance was drained.
    Drain,
    /// The drain of an instance was ended.
    Undrain,
    /// An instance got another capacity.
    Capacity,
    /// The state of a rollout changed. The weights stayed.
    Rollout,
    /// A source began to replace the instances of a group with weight.
    RollingUpdate,
}

/// A change of a route, or an operator's change of a group or an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteChange {
    /// The service.
    pub service: ServiceName,
    /// The revision at which the change took effect. 0 in the answer to a dry
    /// run.
    pub revision: Revision,
    /// The time of the request. Taken
    /// from the clock of the replica that received the request.
    pub at: Timestamp,
    /// The client that requested the change.
    pub author: Author,
    /// The reason for the change.
    pub reason: Reason,
    /// The id of the request.
    pub request_id: RequestId,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The group or the instance that was changed. For a change of the capacity, also the new
    /// capacity. For a rollout, the canary and the new state. `None` for a change of the route.
    pub subject: Option<String>,
    /// The route before the change. `None` for the first route of a service,
    /// and if the change left the route as it was.
    pub before: Option<Arc<Route>>,
    /// The route after the change.
    pub after: Arc<Route>,
    /// The change that first created the route `before`. Rollbacks that only
    /// restored this route do not count.
    pub before_origin: Option<Revision>,
    /// For a rollback: the change that first created the restored route. After
    /// the rollback of a group, the policy and the rules can differ.
    pub restored: Option<Revision>,
}

impl RouteChange {
    /// The change that first created the route `after`. This is the change
    /// itself, unless it restored an earlier route.
    pub fn origin(&self) -> Revision {
        self.restored.unwrap_or(self.revision)
    }

    /// Whether the weights differ from those before. False for the first route of a service.
    pub(crate) fn changes_weights(&self) -> bool {
        let before = self.before.as_ref();
        before.is_some_and(|before| before.weights != self.after.weights)
    }

    /// The groups whose weight the change raised from 0. Empty for the first
    /// route of a service.
    pub(crate) fn raised(&self) -> impl Iterator<Item = &GroupName> {
        self.before
            .as_deref()
            .into_iter()
            .flat_map(move |before| self.after.gained(before))
    }

    /// The groups whose weight the change reduced to 0.
    pub(crate) fn emptied(&self) -> impl Iterator<Item = &GroupName> {
        self.before
            .as_deref()
            .into_iter()
            .flat_map(move |before| before.gained(&self.after))
    }
}

/// Writes a text such as "a switch by ann at revision 12 (release 42)".
impl fmt::Display for RouteChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            ChangeKind::Created => "the first registration",
            ChangeKind::Canary => "a canary",
            ChangeKind::Shift => "a shift",
            ChangeKind::Switch => "a switch",
            ChangeKind::Rollback => "a rollback",
            ChangeKind::Policy => "a change of the policy",
            ChangeKind::Rules => "a change of the rules",
            ChangeKind::Recovered { .. } => "a recovery",
            ChangeKind::Teardown => "a teardown",
            ChangeKind::Drain => "a drain",
            ChangeKind::Undrain => "an undrain",
            ChangeKind::Capacity => "another capacity",
            ChangeKind::Rollout => "a change of a rollout",
            ChangeKind::RollingUpdate => "a rolling update",
        })?;

        if self.author != Author::default() {
            write!(f, " by {}", self.author)?;
        }
        write!(f, " at revision {}", self.revision)?;
        match self.reason.as_str() {
            "" => Ok(()),
            reason => write!(f, " ({reason})"),
        }
    }
}
