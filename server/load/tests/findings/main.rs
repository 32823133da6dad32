//! Tests for error rate and latency findings, using simulated traffic and time.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts test functions"
)]

mod causes;
mod dependencies;
mod instances;
mod service;

use trimtab_load::findings::FindingKind;

use self::service::{HEALTHY, MINUTE, Release, Service};

const SEEDS: u64 = 20;
const HOUR: u64 = 60 * MINUTE;

fn failing(error_rate: f64) -> Release {
    Release {
        error_rate,
        ..HEALTHY
    }
}

const SLOW: Release = Release {
    latency_ms: 2_000.0,
    ..HEALTHY
};

/// Runs a healthy service for 15 minutes, then shifts `percent` of its traffic to v2.
fn with_share(requests_per_second: f64, percent: u32, v2: Release, seed: u64) -> Service {
    let mut service = Service::new(requests_per_second, seed);
    service.run(15 * MINUTE);
    service.v2 = v2;
    service.shift(percent);
    service
}

#[test]
fn small_canary_with_50_percent_errors_fires_alarm_and_blocks_switch() {
    for seed in 0..SEEDS {
        let mut service = with_share(15.0, 5, failing(0.5), seed);
        service.assert_fires(FindingKind::ReleaseHighErrorRate, 3 * MINUTE);
        service.run(3 * MINUTE);

        assert_eq!(
            service.fired_count(FindingKind::ReleaseHighErrorRate),
            1,
            "{:?}",
            service.fired_alarms
        );
        assert_eq!(
            service.guard_findings_for_v2(),
            [FindingKind::ReleaseHighErrorRate]
        );
    }
}

#[test]
fn latency_alarm_lasts_for_an_hour_after_the_switch() {
    for seed in 0..SEEDS {
        let mut service = with_share(5.0, 100, SLOW, seed);
        service.assert_fires(FindingKind::ReleaseHighLatency, 3 * MINUTE);

        service.run(55 * MINUTE);
        assert_eq!(service.firing(), [FindingKind::ReleaseHighLatency]);
        service.run(6 * MINUTE);
        assert_eq!((service.firing(), service.fired_alarms.len()), (vec![], 1));
    }
}

#[test]
fn plan_that_accepts_a_slower_release_does_not_hide_a_later_slowdown() {
    let accepted = Release {
        latency_ms: 300.0,
        ..HEALTHY
    };
    let mut service = with_share(20.0, 25, accepted, 0);
    service.bake_with_latency_ratio(20.0);
    service.run(5 * MINUTE);

    service.shift(100);
    service.run(5 * MINUTE);
    assert_eq!(service.firing(), []);

    service.v2.latency_ms = 10_000.0;
    service.assert_fires(FindingKind::ReleaseHighLatency, MINUTE);
}

#[test]
fn low_traffic_outage_is_detected() {
    for seed in 0..SEEDS {
        let mut service = with_share(0.5, 0, HEALTHY, seed);
        service.v1 = failing(1.0);
        service.assert_fires(FindingKind::ServiceHighErrorRate, 3 * MINUTE);
    }
}

#[test]
fn busy_service_alarm_fires_within_seconds_and_resolves_after_a_fix() {
    let mut service = with_share(500.0, 10, failing(0.2), 0);
    service.assert_fires(FindingKind::ReleaseHighErrorRate, 5);

    service.run(5 * MINUTE);
    service.v2 = HEALTHY;
    service.run(MINUTE);
    assert_eq!(service.firing(), []);
    service.run(15 * MINUTE);
    assert_eq!(service.fired_alarms.len(), 1, "{:?}", service.fired_alarms);
}

#[test]
fn success_rate_collapse_after_the_switch_is_detected() {
    let not_found = Release {
        client_errors: 1.0,
        ..HEALTHY
    };
    for requests_per_second in [0.5, 5.0, 500.0] {
        let mut service = with_share(requests_per_second, 100, not_found, 0);
        service.assert_fires(FindingKind::ReleaseHighErrorRate, 3 * MINUTE);
    }
}

#[test]
fn first_alarm_suspects_a_release_that_fails_within_an_hour_of_its_switch() {
    for requests_per_second in [1.0, 8.0, 500.0] {
        for delay in [0, 5 * MINUTE, 50 * MINUTE, 70 * MINUTE] {
            let mut service = with_share(requests_per_second, 90, HEALTHY, 0);
            service.run(2 * MINUTE);
            service.shift(100);
            service.run(delay);

            service.v2 = failing(0.5);
            while !service
                .firing()
                .contains(&FindingKind::ServiceHighErrorRate)
            {
                service.run(5);
            }
            let case = format!("{requests_per_second} req/s, after {delay} s");
            assert_eq!(service.suspects_v2(), delay < HOUR, "{case}");
        }
    }
}

#[test]
fn error_rate_near_the_threshold_fires_once() {
    for (seed, requests_per_second) in (0..).zip([5.0, 20.0, 100.0, 1_000.0]) {
        let mut service = with_share(requests_per_second, 0, HEALTHY, seed);
        service.v1 = failing(0.055);
        service.run(HOUR);
        assert_eq!(
            service.fired_count(FindingKind::ServiceHighErrorRate),
            1,
            "{:?}",
            service.fired_alarms
        );
    }
}

#[test]
fn release_alarms_resolve_on_rollback() {
    for v2 in [failing(0.5), SLOW] {
        let mut service = with_share(15.0, 5, v2, 0);
        service.run(5 * MINUTE);
        assert_ne!(service.firing(), []);

        service.shift(0);
        service.run(5);
        assert_eq!(service.firing(), []);
    }
}

#[test]
fn one_faulty_instance_does_not_count_against_its_release() {
    let v2 = Release {
        has_dead_instance: true,
        ..HEALTHY
    };
    for seed in 0..SEEDS {
        let mut service = with_share(15.0, 5, v2, seed);
        service.run(10 * MINUTE);
        assert_eq!(
            service.firing(),
            [FindingKind::InstanceHighErrorRate],
            "{:?}",
            service.fired_alarms
        );
        assert_eq!(
            service.fired_count(FindingKind::ReleaseHighErrorRate),
            0,
            "{:?}",
            service.fired_alarms
        );
    }
}

/// The dead instance doesn't stand out in every window: background client errors mask it in some,
/// and it has too few requests in others.
#[test]
fn outlier_found_in_one_window_is_excluded_from_all() {
    let usual = Release {
        client_errors: 0.05,
        ..HEALTHY
    };
    for seed in 0..SEEDS {
        let mut service = with_share(20.0, 25, usual, seed);
        service.v1 = usual;
        service.run(10 * MINUTE);

        service.v2.has_dead_instance = true;
        service.assert_fires(FindingKind::InstanceHighErrorRate, MINUTE);
        service.fired_alarms.clear();
        service.run(10 * MINUTE);

        assert!(
            !service
                .firing()
                .contains(&FindingKind::ReleaseHighErrorRate)
        );
        let fired_alarms = service.fired_count(FindingKind::ReleaseHighErrorRate);
        assert_eq!(fired_alarms, 0, "{:?}", service.fired_alarms);
    }
}

#[test]
fn instance_that_was_faulty_does_not_hide_a_release_that_fails_later() {
    let v2 = Release {
        has_dead_instance: true,
        ..HEALTHY
    };
    for seed in 0..SEEDS {
        let mut service = with_share(15.0, 5, v2, seed);
        service.assert_fires(FindingKind::InstanceHighErrorRate, 5 * MINUTE);

        service.v2.error_rate = 0.5;
        service.assert_fires(FindingKind::ReleaseHighErrorRate, 3 * MINUTE);
    }
}

/// Returns a failing release whose callers have ejected all but one instance.
fn failing_on_last_instance(error_rate: f64) -> Release {
    Release {
        instances_in_use: 1,
        ..failing(error_rate)
    }
}

#[test]
fn last_instance_in_an_outage_is_not_blamed() {
    for requests_per_second in [0.5, 5.0, 100.0] {
        for (seed, error_rate) in (0..SEEDS).zip([0.3, 1.0].into_iter().cycle()) {
            let mut service = with_share(requests_per_second, 0, HEALTHY, seed);
            service.v1 = failing_on_last_instance(error_rate);
            service.assert_fires(FindingKind::ServiceHighErrorRate, 5 * MINUTE);

            // The ejected instances return after the outage, so they never record an error.
            service.v1 = HEALTHY;
            service.run(12 * MINUTE);
            let fired_alarms = service.fired_count(FindingKind::InstanceHighErrorRate);
            assert_eq!(fired_alarms, 0, "{:?}", service.fired_alarms);
        }
    }
}

#[test]
fn ejections_in_one_release_do_not_blame_the_other_for_a_shared_outage() {
    for seed in 0..SEEDS {
        let mut service = with_share(20.0, 50, HEALTHY, seed);
        service.run(10 * MINUTE);

        service.v1 = failing_on_last_instance(0.3);
        service.v2 = failing(0.3);
        service.run(5 * MINUTE);
        assert_eq!(service.firing(), [FindingKind::ServiceHighErrorRate]);
        assert_eq!(service.fired_alarms.len(), 1, "{:?}", service.fired_alarms);
    }
}

#[test]
fn residual_traffic_to_ejected_instances_does_not_create_an_outlier() {
    for seed in 0..SEEDS {
        let mut service = with_share(100.0, 0, HEALTHY, seed);
        service.v1 = Release {
            without_ejection: 0.05,
            ..failing_on_last_instance(1.0)
        };
        service.assert_fires(FindingKind::ServiceHighErrorRate, MINUTE);
        assert_eq!(service.fired_alarms.len(), 1, "{:?}", service.fired_alarms);
    }
}

#[test]
fn dead_instance_is_detected_even_with_most_of_the_traffic() {
    let mut service = with_share(500.0, 0, HEALTHY, 0);
    service.v1 = Release {
        has_dead_instance: true,
        instances_in_use: 1,
        without_ejection: 0.05,
        ..HEALTHY
    };
    service.assert_fires(FindingKind::InstanceHighErrorRate, 10);
}

#[test]
fn dead_canary_instance_is_detected_once_others_join() {
    let mut service = with_share(20.0, 25, failing_on_last_instance(1.0), 0);
    service.run(MINUTE);

    service.v2 = Release {
        has_dead_instance: true,
        ..HEALTHY
    };
    service.assert_fires(FindingKind::InstanceHighErrorRate, 10);
}

#[test]
fn faulty_instance_is_detected_once_its_peers_get_traffic() {
    let mut service = with_share(20.0, 0, HEALTHY, 0);
    service.v1 = failing_on_last_instance(1.0);
    service.run(2 * MINUTE);

    service.v1 = Release {
        has_dead_instance: true,
        ..HEALTHY
    };
    service.assert_fires(FindingKind::InstanceHighErrorRate, 20);
}

#[test]
fn outage_before_a_canary_does_not_count_against_the_old_release() {
    let mut service = with_share(2.0, 0, HEALTHY, 0);
    service.v1 = failing(1.0);
    service.run(2 * MINUTE);

    service.v1 = HEALTHY;
    service.shift(50);
    service.run(10 * MINUTE);
    assert_eq!(
        service.fired_count(FindingKind::ReleaseHighErrorRate),
        0,
        "{:?}",
        service.fired_alarms
    );
}

/// Returns the alarms fired for a healthy service that deploys every three hours.
fn false_alarms(
    requests_per_second: f64,
    error_rate: f64,
    hours: u64,
    seed: u64,
) -> Vec<(FindingKind, String)> {
    let mut fired_alarms = Vec::new();
    for deploy in 0..hours / 3 {
        let mut service = Service::new(requests_per_second, 1_000 * seed + deploy);
        (service.v1, service.v2) = (failing(error_rate), failing(error_rate));
        for (percent, minutes) in [(0, 30), (5, 45), (50, 45), (100, 60)] {
            service.shift(percent);
            service.run(minutes * MINUTE);
        }
        fired_alarms.extend(service.fired_alarms);
    }
    fired_alarms
}

const RATES: [f64; 7] = [0.05, 0.5, 2.0, 5.0, 20.0, 100.0, 1_000.0];

#[test]
fn healthy_services_have_no_alarm_during_a_deploy() {
    for requests_per_second in RATES {
        assert_eq!(false_alarms(requests_per_second, 0.01, 3, 0), []);
    }
}

#[test]
#[ignore = "simulates 14 weeks"]
fn healthy_services_have_under_one_false_alarm_in_a_week() {
    for requests_per_second in RATES {
        let in_two_weeks = false_alarms(requests_per_second, 0.01, 14 * 24, 1);
        assert!(
            in_two_weeks.len() < 2,
            "{requests_per_second}: {in_two_weeks:#?}"
        );
    }
}

#[test]
fn outage_is_only_called_shared_if_the_releases_fail_alike() {
    for (v1, v2, is_shared) in [(0.4, 0.4, true), (0.1, 0.9, false), (0.4, 0.0, false)] {
        let mut service = with_share(200.0, 50, HEALTHY, 0);
        service.run(MINUTE);
        service.v1 = failing(v1);
        service.v2 = failing(v2);
        service.assert_fires(FindingKind::ServiceHighErrorRate, MINUTE);

        let alarms = &service.fired_alarms;
        let mut messages = alarms.iter().map(|(_, message)| message);
        let is_called_shared = messages.any(|message| message.contains("every release is failing"));
        assert_eq!(is_called_shared, is_shared, "{alarms:?}");
    }
}
