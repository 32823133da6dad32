//! Computes a service's totals and overall health (pure).

use std::time::Duration;

use trimtab_proto::duration;
use trimtab_proto::v1::{DescribeResponse, GroupStatus, ServiceHealth, ServiceTotals};

use crate::convert;
use crate::monitor::alarms;

/// A service without alarms needs at least this many errors to count as degraded. This keeps a
/// single failed request from changing its health.
const DEGRADED_ERRORS_MIN: u64 = 2;

/// Fills in the fields derived from the service's groups, callers and alarms.
pub(super) fn summarize(mut description: DescribeResponse) -> DescribeResponse {
    if description.is_dormant {
        description.alarms.clear();
    }
    for alarm in &mut description.alarms {
        alarm.service.clone_from(&description.service);
    }
    alarms::sort(&mut description.alarms);

    description.totals = Some(totals(&description));
    description.gone_for = gone_for(&description).map(convert::duration);
    description.health = health(&description).into();
    description
}

fn totals(description: &DescribeResponse) -> ServiceTotals {
    let groups = || {
        description
            .groups
            .iter()
            .filter(|group| group.state() != trimtab_proto::v1::GroupState::Remote)
    };
    ServiceTotals {
        instances: groups().map(|group| group.instances).sum(),
        ready: groups().map(|group| group.ready).sum(),
        ..description.totals.unwrap_or_default()
    }
}

/// Returns the time since the last instance left, or `None` if any instances or callers remain.
fn gone_for(description: &DescribeResponse) -> Option<Duration> {
    if description.callers > 0 {
        return None;
    }

    let gone_for = |group: &GroupStatus| duration::parse(group.gone_for.as_ref()?);
    let times: Option<Vec<Duration>> = description.groups.iter().map(gone_for).collect();
    times?.into_iter().min()
}

fn health(description: &DescribeResponse) -> ServiceHealth {
    let serves = |group: &GroupStatus| group.intended_basis_points > 0 && group.ready > 0;
    let has_alarms = !description.alarms.is_empty();
    // An alarm requires ten errors per window, which a low-traffic service may never reach. A
    // service therefore also counts as degraded when at least half of its requests fail.
    let ServiceTotals {
        requests, errors, ..
    } = description.totals.unwrap_or_default();
    let successes = requests.saturating_sub(errors);
    let mostly_fails = errors >= DEGRADED_ERRORS_MIN
        && errors >= successes
        && description.settles_within.is_none();

    if description.gone_for.is_some() || description.is_dormant {
        ServiceHealth::Gone
    } else if has_alarms && description.groups.iter().any(serves) {
        ServiceHealth::Degraded
    } else if has_alarms {
        ServiceHealth::Down
    } else if mostly_fails {
        ServiceHealth::Degraded
    } else if description.route.is_none() {
        ServiceHealth::Starting
    } else {
        ServiceHealth::Healthy
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::{Alarm, Route};

    use super::*;

    fn catalog(ready: u32, alarms: usize) -> DescribeResponse {
        let group = |intended_basis_points, ready| GroupStatus {
            intended_basis_points,
            instances: 2,
            ready,
            ..GroupStatus::default()
        };
        DescribeResponse {
            route: Some(Route::default()),
            groups: vec![group(10_000, ready), group(0, 2)],
            totals: Some(ServiceTotals {
                requests: 205,
                errors: 7,
                ..ServiceTotals::default()
            }),
            alarms: vec![Alarm::default(); alarms],
            ..DescribeResponse::default()
        }
    }

    #[test]
    fn service_is_down_without_a_ready_instance_in_its_route() {
        let health = |ready, alarms| summarize(catalog(ready, alarms)).health();
        assert_eq!(health(1, 0), ServiceHealth::Healthy);
        assert_eq!(health(1, 1), ServiceHealth::Degraded);
        assert_eq!(health(0, 1), ServiceHealth::Down);
    }

    #[test]
    fn totals_include_all_groups() {
        let expected = ServiceTotals {
            instances: 4,
            ready: 3,
            requests: 205,
            errors: 7,
            ..ServiceTotals::default()
        };
        assert_eq!(summarize(catalog(1, 0)).totals, Some(expected));
    }

    #[test]
    fn service_is_gone_without_instances_and_callers() {
        let mut description = catalog(0, 1);
        let seconds = |seconds| Some(convert::duration(Duration::from_secs(seconds)));
        description.groups[0].gone_for = seconds(60);
        assert_eq!(summarize(description.clone()).gone_for, None);
        description.groups[1].gone_for = seconds(9);
        let gone = summarize(description.clone());
        assert_eq!(
            (gone.health(), gone.gone_for),
            (ServiceHealth::Gone, seconds(9))
        );
        description.callers = 1;
        assert_eq!(summarize(description).health(), ServiceHealth::Down);
    }
}
