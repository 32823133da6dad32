//! Checks that no caller uses a group before its teardown (pure).

use std::time::Duration;

use trimtab_load::service_load::ClusterLoad;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;

use crate::callers::cluster_acks::ClusterAcks;
use crate::callers::wait_after_loss::ReconnectCheck;

/// Default for `TeardownRequest.idle_for`.
pub(crate) const IDLE_FOR_DEFAULT: Duration = Duration::from_secs(30);

/// A link confirms a change within 20 seconds, also if a caller in its region hangs. One that has
/// not done so after this time is cut off, and must not stop a release in this region.
const LINK_ACK_TIMEOUT: Duration = Duration::from_secs(25);

/// The most callers that a message names.
const LISTED_MAX: usize = 5;

#[derive(Debug)]
pub(crate) struct TeardownCheck<'a> {
    pub(crate) service: &'a ServiceName,
    pub(crate) group: &'a GroupName,
    /// Revision of the route in which the group has no weight.
    pub(crate) route_revision: u64,
    /// The time since that route was set.
    pub(crate) route_age: Duration,
    /// Required time without calls to the group.
    pub(crate) idle_for: Duration,
    /// How long instances may continue for calls in flight. Zero: no call may be in flight.
    pub(crate) end_streams_after: Duration,
}

/// Why a group may still be in use, with the message for the operator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InUse {
    /// The reason can end without an action of the operator.
    Transient(String),
    /// Callers use the group by its name.
    ByName(String),
}

impl TeardownCheck<'_> {
    /// Returns warnings if the teardown is allowed.
    pub(crate) fn check(
        &self,
        callers: &ClusterAcks,
        load: &ClusterLoad,
    ) -> Result<Vec<String>, InUse> {
        let service = self.service;
        let group = self.group;
        let services = std::slice::from_ref(service);
        let mut acks = callers.acks_by(ReconnectCheck::ByTime, services, self.route_revision);
        let mut warnings = Vec::new();
        if self.route_age >= LINK_ACK_TIMEOUT {
            warnings = acks.drop_lagging_links();
        }

        if let Some(laggard) = acks.laggards.first() {
            return Err(InUse::Transient(format!(
                "{} of {} callers of service {service} have not confirmed its route of revision {}, and may still call group {group}. One is {} on replica {}, at revision {}. Wait for them",
                acks.laggards.len(),
                acks.callers,
                self.route_revision,
                quoted(&laggard.name),
                laggard.replica,
                laggard.revision,
            )));
        }
        if !acks.complete() {
            return Err(InUse::Transient(format!(
                "callers of service {service} that are not connected now may still call group {group}: {}. Try again later",
                acks.reasons_to_wait.join("; ")
            )));
        }

        let group_name = service.for_group(group);
        let by_name: Vec<_> = group_name
            .iter()
            .flat_map(|name| callers.callers_of(name))
            .collect();
        if let Some(caller) = by_name.first() {
            return Err(InUse::ByName(format!(
                "group {group} is used by its name, {group}.{service}, by {}. One is {} on replica {}. Stop these callers",
                pluralize(by_name.len(), "caller"),
                quoted(&caller.name),
                caller.replica,
            )));
        }

        let in_flight = requests_in_flight(&callers.in_flight(service, group));
        if let Some(in_flight) = &in_flight
            && self.end_streams_after.is_zero()
        {
            return Err(InUse::Transient(format!(
                "group {group} of service {service} has {in_flight}. Wait until they end, or let the registry wait: trimtab teardown {service} {group} --end-streams-after 10m"
            )));
        }

        if let Some(replica) = load
            .unreachable
            .iter()
            .find(|id| !acks.presumed_dead.contains(id))
        {
            return Err(InUse::Transient(format!(
                "replica {replica} did not say when group {group} of service {service} was last called. Try again"
            )));
        }
        let load = load.for_service(service).groups.get(&Some(group.clone()));
        if let Some(age) = load.and_then(|load| load.last_request_age)
            && age < self.idle_for
        {
            return Err(InUse::Transient(format!(
                "group {group} of service {service} was called {:.1} s ago, and must get no calls for {:.1} s. Wait for that, or use a shorter --idle-for",
                age.as_secs_f64(),
                self.idle_for.as_secs_f64(),
            )));
        }

        let warning = in_flight.map(|in_flight| {
            format!(
                "group {group} has {in_flight}. Its instances are told to stop when these calls have ended, after {} s at the latest, also if you interrupt this command",
                self.end_streams_after.as_secs()
            )
        });
        warnings.extend(warning);
        Ok(warnings)
    }
}

/// A text such as `12 calls in flight from 2 callers: "web-1" (8), "web-2" (4)`; `None` without
/// calls in flight. The callers with the most calls come first.
fn requests_in_flight(callers: &[(&str, u64)]) -> Option<String> {
    if callers.is_empty() {
        return None;
    }

    let total = callers
        .iter()
        .fold(0, |sum: u64, (_, requests)| sum.saturating_add(*requests));
    let names: Vec<String> = callers
        .iter()
        .take(LISTED_MAX)
        .map(|(name, requests)| format!("{} ({requests})", quoted(name)))
        .collect();
    let more = match callers.len().saturating_sub(LISTED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };

    Some(format!(
        "{} in flight from {}: {}{more}",
        pluralize(total, "call"),
        pluralize(callers.len(), "caller"),
        names.join(", "),
    ))
}

#[cfg(test)]
mod tests {
    use trimtab_proto::internal::v1::RequestsInFlight;

    use super::*;

    fn check(end_streams_after: u64, callers: &[(&str, u64)]) -> Result<Vec<String>, String> {
        let service = ServiceName::parse("catalog").expect("valid");
        let group = GroupName::parse("v1").expect("valid");
        let mut cluster = ClusterAcks::default();
        for (name, requests) in callers {
            let in_flight = RequestsInFlight {
                caller_id: format!("id-of-{name}"),
                name: (*name).to_owned(),
                service: service.to_string(),
                group: group.to_string(),
                requests: *requests,
            };
            cluster.add_in_flight(in_flight);
        }
        let guard = TeardownCheck {
            service: &service,
            group: &group,
            route_revision: 7,
            route_age: Duration::ZERO,
            idle_for: IDLE_FOR_DEFAULT,
            end_streams_after: Duration::from_secs(end_streams_after),
        };
        guard
            .check(&cluster, &ClusterLoad::default())
            .map_err(|in_use| match in_use {
                InUse::Transient(reason) => reason,
                InUse::ByName(reason) => panic!("{reason}"),
            })
    }

    #[test]
    fn calls_in_flight_refuse_teardown_and_name_the_busiest_callers() {
        assert_eq!(check(0, &[]), Ok(Vec::new()));
        let rejected = check(0, &[("web-1", 1)]).expect_err("a call in flight");
        let warning =
            "group v1 of service catalog has 1 call in flight from 1 caller: \"web-1\" (1). Wait";
        assert!(rejected.starts_with(warning), "{rejected}");

        let callers = [("a", 1), ("b", 2), ("c", 9), ("d", 4), ("e", 5), ("f", 6)];
        let rejected = check(0, &callers).expect_err("calls in flight");
        let warning = r#"27 calls in flight from 6 callers: "c" (9), "f" (6), "e" (5), "d" (4), "b" (2) and 1 more."#;
        assert!(rejected.contains(warning), "{rejected}");
    }

    #[test]
    fn calls_in_flight_are_a_warning_with_end_streams_after() {
        let warning = check(600, &[("web-1", 3)]).expect("allowed");
        assert!(
            warning[0].contains("3 calls in flight from 1 caller: \"web-1\" (3)"),
            "{warning:?}"
        );
        assert!(
            warning[0].contains("after 600 s at the latest"),
            "{warning:?}"
        );
        assert_eq!(check(600, &[]), Ok(Vec::new()));
    }
}
