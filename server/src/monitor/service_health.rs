//! Sums up the description of a service: its totals, and how urgently it needs an operator (pure).

use std::time::Duration;

use trimtab_proto::duration;
use trimtab_proto::v1::{DescribeResponse, GroupStatus, ServiceHealth, ServiceTotals};

use crate::convert;
use crate::monitor::alarms;

/// Sets the fields that follow from the groups, callers and alarms of the service.
pub(super) fn sum_up(mut described: DescribeResponse) -> DescribeResponse {
    for alarm in &mut described.alarms {
        alarm.service.clone_from(&described.service);
    }
    alarms::sort(&mut described.alarms);

    described.totals = Some(totals(&described));
    described.gone_for = gone_for(&described).map(convert::duration);
    described.health = health(&described).into();
    described
}

fn totals(described: &DescribeResponse) -> ServiceTotals {
    let groups = || {
        described
            .groups
            .iter()
            .filter(|group| group.state() != trimtab_proto::v1::GroupState::Remote)
    };
    ServiceTotals {
        instances: groups().map(|group| group.instances).sum(),
        ready: groups().map(|group| group.ready).sum(),
        ..described.totals.unwrap_or_default()
    }
}

/// The time since the last instance left. `None` while there are instances or callers.
fn gone_for(described: &DescribeResponse) -> Option<Duration> {
    if described.callers > 0 {
        return None;
    }

    let gone_for = |group: &GroupStatus| duration::parse(group.gone_for.as_ref()?);
    let times: Option<Vec<Duration>> = described.groups.iter().map(gone_for).collect();
    times?.into_iter().min()
}

fn health(described: &DescribeResponse) -> ServiceHealth {
    let serves = |group: &GroupStatus| group.intended_basis_points > 0 && group.ready > 0;
    let has_alarms = !described.alarms.is_empty();
    // Ten failures in the window raise an alarm. A service with few calls never has so many.
    let ServiceTotals {
        requests, errors, ..
    } = described.totals.unwrap_or_default();
    let mostly_fails = errors >= 2
        && errors >= requests - errors.min(requests)
        && described.settles_within.is_none();

    if described.gone_for.is_some() {
        ServiceHealth::Gone
    } else if has_alarms && described.groups.iter().any(serves) {
        ServiceHealth::Degraded
    } else if has_alarms {
        ServiceHealth::Down
    } else if mostly_fails {
        ServiceHealth::Degraded
    } else if described.route.is_none() {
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
        let health = |ready, alarms| sum_up(catalog(ready, alarms)).health();
        assert_eq!(health(1, 0), ServiceHealth::Healthy);
        assert_eq!(health(1, 1), ServiceHealth::Degraded);
        assert_eq!(health(0, 1), ServiceHealth::Down);
    }

    #[test]
    fn totals_have_the_instances_of_all_groups() {
        let expected = ServiceTotals {
            instances: 4,
            ready: 3,
            requests: 205,
            errors: 7,
            ..ServiceTotals::default()
        };
        assert_eq!(sum_up(catalog(1, 0)).totals, Some(expected));
    }

    #[test]
    fn service_is_gone_without_instances_and_callers() {
        let mut described = catalog(0, 1);
        let seconds = |seconds| Some(convert::duration(Duration::from_secs(seconds)));
        described.groups[0].gone_for = seconds(60);
        assert_eq!(sum_up(described.clone()).gone_for, None);
        described.groups[1].gone_for = seconds(9);
        let gone = sum_up(described.clone());
        assert_eq!(
            (gone.health(), gone.gone_for),
            (ServiceHealth::Gone, seconds(9))
        );
        described.callers = 1;
        assert_eq!(sum_up(described).health(), ServiceHealth::Down);
    }
}
