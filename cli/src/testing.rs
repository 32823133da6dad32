//! A service for tests of tables.

use std::time::Duration;

use trimtab_proto::v1::{Alarm, DescribeResponse, GroupState, GroupStatus, GroupWeight, Route};

pub(crate) fn group(
    name: &str,
    state: GroupState,
    share: u32,
    calls: u64,
    errors: u64,
) -> GroupStatus {
    let latency = |micros| {
        Duration::from_micros(micros)
            .try_into()
            .ok()
            .filter(|_| calls > 0)
    };
    GroupStatus {
        name: name.into(),
        state: state.into(),
        instances: 4,
        ready: 4,

        ready_capacity: 400,
        intended_basis_points: share,
        observed_basis_points: (calls > 0).then_some(share),
        calls,
        errors,
        latency_p50: latency(950),
        latency_p99: latency(7_800),
        ..GroupStatus::default()
    }
}

pub(crate) fn alarm(message: &str) -> Alarm {
    Alarm {
        message: message.to_owned(),
        ..Alarm::default()
    }
}

pub(crate) fn catalog() -> DescribeResponse {
    DescribeResponse {
        service: "catalog".into(),
        revision: 8_815,
        route_revision: 8_812,
        route: Some(Route {
            weights: vec![GroupWeight::new("v41", 9_900), GroupWeight::new("v42", 100)],
            ..Route::default()
        }),
        groups: vec![
            group("v41", GroupState::Active, 9_900, 9_900, 0),
            group("v42", GroupState::Active, 100, 100, 50),
            group("v43", GroupState::Dark, 0, 0, 0),
        ],

        callers: 1_204,
        callers_confirmed: 1_203,

        window: Duration::from_secs(10).try_into().ok(),
        alarms: vec![alarm("v42 fails")],
        ..DescribeResponse::default()
    }
}
