//! Finds the dependency that likely causes the failures of a service.
//!
//! This module judges no service. A dependency can be a cause only if it has an alarm of its own,
//! and the search only follows the failed calls from one such service to the next.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::history::{ChangeKind, RouteChange};
use trimtab_registry::name::ServiceName;
use trimtab_registry::route::shares;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

/// A change is recent if it was made at most this long before an alarm began, or later.
const RECENT: Duration = Duration::from_secs(600);

/// A dependency explains failures only if it can account for one in so many of them.
const ERROR_RATIO_MAX: u64 = 2;

/// The longest chain that is followed. It bounds the work when a whole system fails.
const CHAIN_MAX: usize = 32;

/// The failed calls of the last 10 seconds, by caller and then by called service.
#[derive(Clone, Debug, Default)]
pub struct FailedRequests(BTreeMap<ServiceName, BTreeMap<ServiceName, u64>>);

/// The services that have an alarm about their calls or their instances.
pub type AlarmsByService = BTreeMap<ServiceName, AlarmSummary>;

/// What the alarms of one service say.
#[derive(Clone, Copy, Debug)]
pub struct AlarmSummary {
    /// The start of the service's first such alarm, by the wall clock.
    pub since: Timestamp,
    /// The failed requests of the service in the last 10 seconds.
    pub errors: u64,
    /// Whether the service fails for a reason that no dependency explains: one of its releases is
    /// worse than another, or it has no ready instance.
    pub has_own_cause: bool,
}

/// The service whose failures likely cause those of another one. It is displayed as a sentence
/// without a period.
#[derive(Clone, Debug, PartialEq)]
pub struct LikelyCause {
    /// The service that is the likely cause.
    pub service: ServiceName,
    /// The services between the failing service and the cause, the direct dependency first.
    pub through: Vec<ServiceName>,
}

/// A change that has moved calls or replaced instances. It is displayed as a sentence without a
/// period.
#[derive(Clone, Debug, PartialEq)]
pub struct RecentChange {
    change: Arc<RouteChange>,
    age: Duration,
}

// === impl FailedRequests ===

impl FailedRequests {
    /// Adds the failed calls from `caller` to `service`.
    pub fn add(&mut self, caller: ServiceName, service: ServiceName, errors: u64) {
        if errors > 0 && caller != service {
            let sum = self
                .0
                .entry(caller)
                .or_default()
                .entry(service)
                .or_default();
            *sum = sum.saturating_add(errors);
        }
    }

    /// Whether calls from or to this service have failed.
    pub fn involves(&self, service: &ServiceName) -> bool {
        self.0.contains_key(service) || self.0.values().any(|callee| callee.contains_key(service))
    }

    /// The deepest troubled dependency that explains the `errors` of `service`.
    ///
    /// In a cycle, each service explains the failures of the others. So a service in it has no
    /// cause, and a search from outside ends where it enters the cycle.
    pub fn cause_of(
        &self,
        service: &ServiceName,
        errors: u64,
        alarms: &AlarmsByService,
    ) -> Option<LikelyCause> {
        let mut chain = vec![service];
        let mut next = self.direct_cause(service, errors, alarms);
        while let Some((dependency, alarm)) = next {
            if let Some(position) = chain.iter().position(|name| *name == dependency) {
                chain.truncate(position + 1);
                break;
            }

            chain.push(dependency);
            if alarm.has_own_cause || chain.len() > CHAIN_MAX {
                break;
            }
            next = self.direct_cause(dependency, alarm.errors, alarms);
        }

        // The chain begins with `service` itself, which is not its own cause.
        let (cause, through) = chain[1..].split_last()?;
        Some(LikelyCause {
            service: (*cause).clone(),
            through: through.iter().copied().cloned().collect(),
        })
    }

    /// The troubled dependency with most failed calls, if these are enough to explain the `errors`.
    fn direct_cause<'a>(
        &self,
        caller: &ServiceName,
        errors: u64,
        alarms: &'a AlarmsByService,
    ) -> Option<(&'a ServiceName, &'a AlarmSummary)> {
        let (dependency, failed) = self
            .0
            .get(caller)?
            .iter()
            .filter(|(dependency, _)| alarms.contains_key(*dependency))
            .max_by_key(|(_, failed)| **failed)?;

        if errors == 0 || failed.saturating_mul(ERROR_RATIO_MAX) < errors {
            return None;
        }
        alarms.get_key_value(dependency)
    }
}

impl fmt::Display for LikelyCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "The likely cause is {}", self.service)?;
        if self.through.is_empty() {
            return Ok(());
        }

        let names: Vec<&str> = self.through.iter().map(ServiceName::as_str).collect();
        write!(f, ", which it calls through {}", names.join(" and "))
    }
}

// === impl RecentChange ===

impl RecentChange {
    /// The newest change of a service since 10 minutes before `since`. It is a fact for the
    /// operator, and no proof of a cause. Both times are from the wall clock.
    pub fn newest(
        registry: &Registry,
        service: &ServiceName,
        since: Timestamp,
        now: Timestamp,
    ) -> Option<Self> {
        let service = registry.service(service)?;
        let updates = service
            .other_changes()
            .filter(|change| change.kind == ChangeKind::RollingUpdate);
        let change = updates
            .chain(service.last_weight_change())
            .max_by_key(|change| change.revision)?;

        let is_recent = change.at.saturating_add(RECENT) >= since;
        is_recent.then(|| Self {
            change: Arc::clone(change),
            age: now.saturating_duration_since(change.at),
        })
    }
}

/// For example: "40 s ago, stock changed to v4 100%, in a switch by ann at revision 12 (sale)".
impl fmt::Display for RecentChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = &self.change;
        let age = match self.age.as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds => format!("{} min", seconds / 60),
        };
        let description = match &change.subject {
            Some(group) => format!("got new instances of {group}"),
            None => format!("changed to {}", shares(&change.after.weights)),
        };
        write!(
            f,
            "{age} ago, {} {description}, in {change}",
            change.service
        )
    }
}
