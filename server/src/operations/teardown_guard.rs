//! Checks that a group is unused before it is torn down (pure).

use std::time::Duration;

use trimtab_load::service_load::ClusterLoad;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;

use crate::callers::cluster_acks::ClusterAcks;
use crate::callers::wait_after_loss::ReconnectCheck;

/// Default for `TeardownRequest.idle_for`.
pub(crate) const IDLE_FOR_DEFAULT: Duration = Duration::from_secs(30);

/// How long to wait for a link's ack.
///
/// A link acks within 20 seconds even if a caller in its region hangs. A link that takes longer is
/// assumed to be partitioned, and must not block deploys in this region.
const LINK_ACK_TIMEOUT: Duration = Duration::from_secs(25);

/// Maximum number of callers listed in a message.
const LISTED_MAX: usize = 5;

#[derive(Debug)]
pub(crate) struct TeardownCheck<'a> {
    pub(crate) service: &'a ServiceName,
    pub(crate) group: &'a GroupName,
    /// Revision of the route in which the group has no weight.
    pub(crate) route_revision: u64,
    /// Time since the route last changed.
    pub(crate) route_age: Duration,
    /// How long the group must have gone without traffic.
    pub(crate) idle_for: Duration,
    /// How long instances may keep serving in-flight requests. If zero, any in-flight request
    /// blocks the teardown.
    pub(crate) end_streams_after: Duration,
}

/// Why a group may still be in use, with the message for the operator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InUse {
    /// The condition may clear without operator action.
    Transient(String),
    /// Callers address the group directly by name.
    ByName(String),
}

impl TeardownCheck<'_> {
    /// Checks that the group is unused and returns any warnings.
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
                "{} of {} callers of {service} haven't acknowledged revision {} and may still use \
                 {group}, including {} (replica {}, revision {}). Wait for them to catch up",
                acks.laggards.len(),
                acks.callers,
                self.route_revision,
                quoted(&laggard.name),
                laggard.replica,
                laggard.revision,
            )));
        }
        if !acks.is_complete() {
            return Err(InUse::Transient(format!(
                "disconnected callers of {service} may still be using {group}: {}. Try again later",
                acks.reasons_to_wait.join("; ")
            )));
        }

        self.check_not_addressed_by_name(callers)?;

        let in_flight = requests_in_flight(&callers.in_flight(service, group));
        if let Some(in_flight) = &in_flight
            && self.end_streams_after.is_zero()
        {
            return Err(InUse::Transient(format!(
                "{service} {group} has {in_flight}. Wait for them to complete, or drain them \
                 automatically: trimtab teardown {service} {group} --end-streams-after 10m"
            )));
        }

        if let Some(replica) = load
            .unreachable
            .iter()
            .find(|id| !acks.presumed_dead.contains(id))
        {
            return Err(InUse::Transient(format!(
                "cannot confirm that {service} {group} is idle because replica {replica} did not \
                 respond. Try again"
            )));
        }
        self.check_idle(load)?;

        let warning = in_flight.map(|in_flight| {
            format!(
                "group {group} has {in_flight}. Its instances will be told to stop once idle, or \
                 after {} s at the latest, even if you interrupt this command",
                self.end_streams_after.as_secs()
            )
        });
        warnings.extend(warning);
        Ok(warnings)
    }

    fn check_not_addressed_by_name(&self, callers: &ClusterAcks) -> Result<(), InUse> {
        let service = self.service;
        let group = self.group;

        let group_name = service.for_group(group);
        let by_name: Vec<_> = group_name
            .iter()
            .flat_map(|name| callers.callers_of(name))
            .collect();
        if let Some(caller) = by_name.first() {
            return Err(InUse::ByName(format!(
                "{group}.{service} is addressed directly by {}, including {} on replica {}. Stop \
                 these callers first",
                pluralize(by_name.len(), "caller"),
                quoted(&caller.name),
                caller.replica,
            )));
        }
        Ok(())
    }

    fn check_idle(&self, load: &ClusterLoad) -> Result<(), InUse> {
        let service = self.service;
        let group = self.group;

        let group_load = load.for_service(service).groups.get(&Some(group.clone()));
        if let Some(age) = group_load.and_then(|load| load.last_request_age)
            && age < self.idle_for
        {
            return Err(InUse::Transient(format!(
                "{service} {group} received a request {:.1} s ago and must be idle for {:.1} s. \
                 Wait, or use a shorter --idle-for",
                age.as_secs_f64(),
                self.idle_for.as_secs_f64(),
            )));
        }
        Ok(())
    }
}

/// Formats a summary such as `12 requests in flight from 2 callers: "web-1" (8), "web-2"
/// (4)`, or returns `None` if there are no callers.
///
/// `callers` must be sorted with the busiest first.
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
        pluralize(total, "request"),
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
    fn in_flight_requests_block_teardown_and_list_busiest_callers() {
        assert_eq!(check(0, &[]), Ok(Vec::new()));
        let rejected = check(0, &[("web-1", 1)]).expect_err("a request in flight");
        let warning = "catalog v1 has 1 request in flight from 1 caller: \"web-1\" (1). Wait";
        assert!(rejected.starts_with(warning), "{rejected}");

        let callers = [("a", 1), ("b", 2), ("c", 9), ("d", 4), ("e", 5), ("f", 6)];
        let rejected = check(0, &callers).expect_err("requests in flight");
        let warning = r#"27 requests in flight from 6 callers: "c" (9), "f" (6), "e" (5), "d" (4), "b" (2) and 1 more."#;
        assert!(rejected.contains(warning), "{rejected}");
    }

    #[test]
    fn in_flight_requests_only_warn_with_end_streams_after() {
        let warning = check(600, &[("web-1", 3)]).expect("allowed");
        assert!(
            warning[0].contains("3 requests in flight from 1 caller: \"web-1\" (3)"),
            "{warning:?}"
        );
        assert!(
            warning[0].contains("after 600 s at the latest"),
            "{warning:?}"
        );
        assert_eq!(check(600, &[]), Ok(Vec::new()));
    }
}
