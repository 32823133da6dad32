//! Requests that change routes, groups and instances.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_client::Error;
use trimtab_client::policy::Policy;
use trimtab_proto::v1::{GetRouteResponse, Rule};

/// The sum of all weights of a route, in basis points: 100 percent.
pub const TOTAL_BASIS_POINTS: u32 = 10_000;

/// Options of every change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChangeOptions {
    /// The actor for the history, at most 128 bytes.
    pub actor: String,
    /// The reason for the history, at most 512 bytes.
    pub reason: String,
    /// Only check the change and return its result.
    pub dry_run: bool,
    /// Overrule the safety checks that can be overruled.
    pub force: bool,
    /// Let a shift or a rollout give weight to groups that were rolled back. `force` does not.
    pub retry: bool,
    /// An id of at most 64 bytes. A change that is sent again with the same id is made once. The
    /// change is refused if another change had the same id. Default: a random id for each call.
    pub request_id: Option<String>,
}

/// The new weights of a shift.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShiftTarget {
    /// The weight of each group in basis points. The sum is 10,000.
    Weights(BTreeMap<String, u32>),
    /// All calls go to one group.
    SwitchTo(String),
    /// One group gets at least a share. The others divide the rest in their current proportions.
    Canary {
        /// The new release.
        group: String,
        /// The share of that group.
        share: CanaryShare,
        /// Roll back another canary, instead of failing.
        replace: bool,
    },
    /// The weights do not change, only the policy or the rules.
    Keep,
}

/// The share of a canary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CanaryShare {
    /// The share is in proportion to the ready capacity of the group, and at most 10 percent. One
    /// new machine beside 100 equal machines gets 1/101.
    Even,
    /// The share in basis points, which are parts per 10,000.
    BasisPoints(u32),
}

/// A change of one route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceShift {
    /// The name of the service.
    pub service: String,
    /// The new weights.
    pub target: ShiftTarget,
    /// Refuse the change if the route has another revision.
    pub expected_route_revision: Option<u64>,
    /// The minimum number of ready instances of each group that gains weight. `None`: as much ready
    /// capacity as the groups with weight have now.
    pub min_ready: Option<u32>,
    /// A new policy. `None`: the policy does not change.
    pub policy: Option<Policy>,
    /// All new rules, at most 16. `None`: the rules do not change.
    pub rules: Option<Vec<Rule>>,
}

impl ServiceShift {
    /// Creates a shift with the default checks.
    pub fn new(service: impl Into<String>, target: ShiftTarget) -> Self {
        Self {
            service: service.into(),
            target,
            expected_route_revision: None,
            min_ready: None,
            policy: None,
            rules: None,
        }
    }

    /// Checks that this shift won't erase settings that a newer release added to `current`.
    ///
    /// Call it before writing back an edited policy or rule list, and set `expected_route_revision`
    /// so that the route can't change in between.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the shift replaces a policy or rules that this client can't fully
    /// represent. Removing all rules is always allowed.
    pub fn check_preserves(&self, current: &GetRouteResponse) -> Result<(), Error> {
        let writes_rules = self.rules.as_ref().is_some_and(|rules| !rules.is_empty());
        let erased = if self.policy.is_some() && current.has_newer_policy() {
            "policy"
        } else if writes_rules && current.has_newer_rules() {
            "rule"
        } else {
            return Ok(());
        };

        let message = format!(
            "{} has {erased} settings that this client ({}) doesn't support and would erase; \
             upgrade the client",
            self.service,
            env!("CARGO_PKG_VERSION"),
        );
        Err(Error::Rejected(message.into()))
    }
}

/// A rollback of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RollbackTarget {
    /// The service.
    pub service: String,
    /// What to undo.
    pub undo: Undo,
    /// Refuse the rollback unless the route still has this revision.
    pub expected_route_revision: Option<u64>,
}

impl RollbackTarget {
    /// Creates a rollback without an expected revision.
    pub fn new(service: impl Into<String>, undo: Undo) -> Self {
        Self {
            service: service.into(),
            undo,
            expected_route_revision: None,
        }
    }
}

/// What a rollback undoes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Undo {
    /// Like [`Group`](Undo::Group), for the group that a canary, shift or switch last raised
    /// from 0. Refused if that group had traffic before.
    LastGroup,
    /// Restores the weights of the last route in which this group had no weight, but keeps later
    /// changes of other groups. Its rules are removed, and the policy does not change. The group is
    /// then rolled back, unless it is a standby group.
    Group(String),
    /// Undoes the last change of weights, rules or policy. If it is repeated, it undoes the change
    /// before that.
    LastChange,
    /// Restores the route of this revision.
    Since(u64),
}

/// The teardown of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Teardown {
    /// The service.
    pub service: String,
    /// The group to remove.
    pub group: String,
    /// Remove the releases that `group` replaced, instead of `group`, which must have all traffic.
    pub predecessors: bool,
    /// The group must have had no calls for this time. `None`: 30 seconds, or 0 with
    /// `end_streams_after`.
    pub idle_for: Option<Duration>,
    /// Ask the instances to shut down when no call is in flight, but at the latest after this time.
    /// `None`: refuse the teardown while calls are in flight.
    pub end_streams_after: Option<Duration>,
    /// Allow it although the release that has replaced the group has an alarm about its calls.
    pub ignore_alarms: bool,
    /// Refuse the teardown unless the route still has this revision.
    pub expected_route_revision: Option<u64>,
}

/// A setting of an instance by an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adjustment {
    /// No new calls for this time; `None`: until [`Adjustment::Undrain`].
    Drain(Option<Duration>),
    /// Ends a drain.
    Undrain,
    /// Sets the capacity, 1 to 10,000. 0 restores the registered capacity.
    Capacity(u32),
}

/// The adjustment of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceAdjustment {
    /// The service.
    pub service: String,
    /// The id of the instance.
    pub instance_id: String,
    /// The new setting.
    pub adjustment: Adjustment,
    /// Refuse the change unless the service's route still has this revision.
    pub expected_route_revision: Option<u64>,
}
