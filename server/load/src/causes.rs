//! Traces a service's errors to the dependency that most likely causes them.
//!
//! The search follows failed requests from caller to dependency. It doesn't evaluate health itself,
//! so only a dependency that already has an alarm can be named as the cause.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::history::{ChangeKind, RouteChange};
use trimtab_registry::name::ServiceName;
use trimtab_registry::route::{Route, format_weights};
use trimtab_registry::state::Registry;
use trimtab_registry::text::Reason;
use trimtab_registry::timestamp::Timestamp;

/// A change counts as recent if it happened at most this long before the alarm fired.
const RECENT_CHANGE_WINDOW: Duration = Duration::from_secs(600);

/// Maximum ratio of a service's errors to its failed requests to a dependency. Above this ratio,
/// the dependency explains too few of the errors to be their cause.
const ERROR_RATIO_MAX: u64 = 2;

/// Maximum dependency depth to follow, which bounds the work during a system-wide outage.
const CHAIN_LENGTH_MAX: usize = 32;

/// Failed request counts for the last 10 seconds, keyed by caller and then by dependency.
#[derive(Clone, Debug, Default)]
pub struct FailedRequests(BTreeMap<ServiceName, BTreeMap<ServiceName, u64>>);

/// Services with an active alarm about their requests or instances.
pub type AlarmsByService = BTreeMap<ServiceName, AlarmSummary>;

/// Summary of a service's active alarms.
#[derive(Clone, Copy, Debug)]
pub struct AlarmSummary {
    /// When the earliest of the alarms fired.
    pub since: Timestamp,
    /// Failed requests to the service in the last 10 seconds.
    pub errors: u64,
    /// Whether the service has a problem that no dependency can explain: one release is worse than
    /// another, or no instance is ready.
    pub has_own_cause: bool,
}

/// The dependency most likely responsible for a service's errors.
///
/// Displays as a sentence without a final period.
#[derive(Clone, Debug, PartialEq)]
pub struct LikelyCause {
    /// The responsible service.
    pub service: ServiceName,
    /// Intermediate services on the path to the cause, starting with the direct dependency.
    pub through: Vec<ServiceName>,
}

/// A recent traffic shift or rolling update.
///
/// Displays as a sentence without a final period.
#[derive(Clone, Debug, PartialEq)]
pub struct RecentChange {
    change: Arc<RouteChange>,
    age: Duration,
    /// The route now, which may have changed again since.
    current: Arc<Route>,
}

// === impl FailedRequests ===

impl FailedRequests {
    /// Records failed requests from `caller` to `service`.
    pub fn record(&mut self, caller: ServiceName, service: ServiceName, errors: u64) {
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

    /// Returns whether any requests to or from `service` failed.
    pub fn involves(&self, service: &ServiceName) -> bool {
        self.0.contains_key(service) || self.0.values().any(|callees| callees.contains_key(service))
    }

    /// Returns the deepest dependency that has an alarm and accounts for the service's `errors`.
    ///
    /// Services in a dependency cycle would all blame each other, so none of them is assigned a
    /// cause. A search that starts outside the cycle stops at the first service in it.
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
            if alarm.has_own_cause || chain.len() > CHAIN_LENGTH_MAX {
                break;
            }
            next = self.direct_cause(dependency, alarm.errors, alarms);
        }

        // Skip the first entry, which is `service` itself.
        let (cause, through) = chain[1..].split_last()?;
        Some(LikelyCause {
            service: (*cause).clone(),
            through: through.iter().copied().cloned().collect(),
        })
    }

    /// Of `caller`'s direct dependencies that have an alarm, returns the dependency with the most
    /// failed requests. Returns `None` if those failures are too few to explain the caller's
    /// `errors`.
    fn direct_cause<'a>(
        &self,
        caller: &ServiceName,
        errors: u64,
        alarms: &'a AlarmsByService,
    ) -> Option<(&'a ServiceName, &'a AlarmSummary)> {
        let (dependency, failed_requests) = self
            .0
            .get(caller)?
            .iter()
            .filter(|(dependency, _)| alarms.contains_key(*dependency))
            .max_by_key(|(_, failed_requests)| **failed_requests)?;

        if errors == 0 || failed_requests.saturating_mul(ERROR_RATIO_MAX) < errors {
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
        write!(f, ", a dependency via {}", names.join(" and "))
    }
}

// === impl RecentChange ===

impl RecentChange {
    /// Returns the service's last change in the 10 minutes before the alarm fired, or else its
    /// latest change since then.
    ///
    /// The change is context for the operator, and doesn't prove causation.
    pub fn find(
        registry: &Registry,
        service: &ServiceName,
        alarm_fired_at: Timestamp,
        now: Timestamp,
    ) -> Option<Self> {
        let service = registry.service(service)?;
        let updates = service
            .other_changes()
            .filter(|change| change.kind == ChangeKind::RollingUpdate);
        let weight_changes = service.history().filter(|change| change.changes_weights());

        // A step back is a reaction to the problem, and so are most changes after the alarm. Alarm
        // times are rounded down to the second.
        let fired_by = alarm_fired_at.saturating_add(Duration::from_secs(1));
        let change = updates
            .chain(weight_changes)
            .filter(|change| change.at.saturating_add(RECENT_CHANGE_WINDOW) >= alarm_fired_at)
            .max_by_key(|change| {
                let is_step_back = change.kind == ChangeKind::StepBack;
                (!is_step_back, change.at < fired_by, change.revision)
            })?;

        Some(Self {
            change: Arc::clone(change),
            age: now.saturating_duration_since(change.at),
            current: Arc::clone(service.route()?),
        })
    }
}

/// For example: "40 s ago, stock changed to v4 100%, in a switch by ann at revision 12".
impl fmt::Display for RecentChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the reason, which can run to several lines and is available in the history.
        let change = RouteChange {
            reason: Reason::default(),
            ..RouteChange::clone(&self.change)
        };
        let age = match self.age.as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds => format!("{} min", seconds / 60),
        };
        let description = match &change.subject {
            Some(group) => format!("rolled out new {group} instances"),
            None => format!("changed to {}", format_weights(&change.after.weights)),
        };
        write!(
            f,
            "{age} ago, {} {description}, in {change}",
            change.service
        )?;

        if self.current.weights != change.after.weights {
            write!(f, ". It's now at {}", format_weights(&self.current.weights))?;
        }
        Ok(())
    }
}
