//! Tests for ejection triggers, durations, limits and recovery.

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::*;
use crate::outcome::Outcome;

/// A fixture with one group of endpoints and its outlier detector.
struct Group {
    name: Arc<str>,
    ids: Vec<Arc<str>>,
    counters: Vec<OutlierCounters>,
    is_connected: Vec<bool>,
    detector: OutlierDetector,
    policy: OutlierPolicy,
    now: Instant,
    rng: SmallRng,
}

impl Group {
    fn new(endpoints: usize) -> Self {
        let now = Instant::now();
        let counters = || OutlierCounters::default();
        Self {
            name: "v1".into(),
            ids: (0..endpoints).map(|n| format!("i{n}").into()).collect(),
            counters: std::iter::repeat_with(counters).take(endpoints).collect(),
            is_connected: vec![true; endpoints],
            detector: OutlierDetector::new(now),
            policy: OutlierPolicy::default(),
            now,
            rng: SmallRng::seed_from_u64(7),
        }
    }

    fn detect(&mut self) -> Vec<Option<(EjectionReason, Duration)>> {
        let ids = self.ids.iter().zip(&self.counters).zip(&self.is_connected);
        let hosts = ids.map(|((id, counters), is_serving)| Host {
            id,
            group: &self.name,
            counters,
            is_serving: *is_serving,
        });
        let hosts: Vec<Host<'_>> = hosts.collect();
        let (now, policy) = (self.now, &self.policy);
        let changes = self.detector.detect(now, policy, &hosts, &mut self.rng);
        changes.into_iter().map(|change| change.ejected).collect()
    }

    /// Records failures and returns how many of them reported reaching the failure limit.
    fn fail(&self, endpoint: usize, times: u32) -> usize {
        let requests = (0..times).map(|_| self.counters[endpoint].record(Outcome::Failure));
        requests.filter(|reached| *reached).count()
    }

    fn succeed(&self, endpoint: usize, times: u32) {
        (0..times).for_each(|_| {
            self.counters[endpoint].record(Outcome::Success);
        });
    }

    fn ejected(&self) -> usize {
        self.counters
            .iter()
            .filter(|counters| counters.is_ejected())
            .count()
    }

    /// Expects a single new ejection, and returns its duration.
    fn ejection(&mut self) -> Duration {
        match self.detect()[..] {
            [Some((_, duration))] => duration,
            ref other => panic!("{other:?}"),
        }
    }
}

fn is_about(duration: Duration, expected: u64) -> bool {
    let expected = Duration::from_secs(expected);
    duration >= expected && duration <= expected.mul_f64(1.0 + EJECTION_JITTER)
}

#[test]
fn five_consecutive_failures_eject() {
    let mut group = Group::new(5);
    assert_eq!(group.fail(2, 4), 0);
    group.succeed(2, 1);
    assert_eq!(group.fail(2, 4), 0);
    assert!(group.detect().is_empty());
    assert_eq!(group.fail(2, 3), 1);
    assert!(is_about(group.ejection(), 30));
    assert!(group.counters[2].is_ejected());
    assert!(group.detect().is_empty());
}

#[test]
fn ejections_grow_with_each_failure_and_shrink_with_good_intervals() {
    let mut group = Group::new(5);
    group.fail(0, 5);
    for count in 1..=14 {
        let duration = group.ejection();
        assert!(is_about(duration, (30 * count).min(300)), "{duration:?}");
        assert!(group.detector.next_check() <= group.now + duration);
        group.now += duration;
        assert!(group.detect().contains(&None));
        assert_eq!(group.fail(0, 1), 1, "half-open");
    }
    let duration = group.ejection();
    group.now += duration;
    assert!(group.detect().contains(&None));
    group.succeed(0, 1);
    assert_eq!(group.fail(0, 4), 0, "a success ends the half-open state");
    group.succeed(0, 1);
    for _ in 0..12 {
        group.succeed(0, 1);
        group.now += INTERVAL;
        assert!(group.detect().is_empty());
    }
    group.fail(0, 5);
    let duration = group.ejection();
    assert!(duration < Duration::from_secs(150), "{duration:?}");
}

#[test]
fn bad_success_rate_ejects_at_the_end_of_the_interval() {
    let mut group = Group::new(6);
    for endpoint in 0..6 {
        for _ in 0..50 {
            group.succeed(endpoint, 3);
            group.fail(endpoint, u32::from(endpoint == 4));
        }
    }
    assert!(group.detect().is_empty());
    group.now += INTERVAL;
    match group.detect()[..] {
        [Some((EjectionReason::SuccessRate { observed, mean }, _))] => {
            assert!(
                (observed - 0.75).abs() < 1e-9 && mean > 0.95,
                "observed {observed}, mean {mean}"
            );
        }
        ref other => panic!("{other:?}"),
    }
    assert!(group.counters[4].is_ejected());
}

#[test]
fn success_rate_ejection_ignores_small_samples_and_small_gaps() {
    for (endpoints, requests, failures) in [(4, 200, 100), (6, 90, 45), (6, 1_000, 40)] {
        let mut group = Group::new(endpoints);
        for endpoint in 0..endpoints {
            for call in 0..requests {
                if endpoint == 0 && call % (requests / failures) == 0 {
                    group.fail(0, 1);
                } else {
                    group.succeed(endpoint, 1);
                }
            }
        }
        group.now += INTERVAL;
        assert!(
            group.detect().is_empty(),
            "{endpoints} {requests} {failures}"
        );
    }
}

#[test]
fn disconnected_endpoint_is_not_ejected_and_returns_half_open() {
    let mut group = Group::new(4);
    group.is_connected[1] = false;
    group.fail(1, 9);
    assert!(group.detect().is_empty());
    group.fail(2, 5);
    group.ejection();
    group.is_connected[2] = false;
    assert_eq!(group.detect(), [None]);
    group.is_connected[2] = true;
    assert!(group.detect().is_empty());
    group.fail(2, 1);
    assert!(is_about(group.ejection(), 60));
}

#[test]
fn disabled_detection_ends_all_ejections() {
    let mut group = Group::new(4);
    group.fail(1, 5);
    group.ejection();
    group.policy.enabled = false;
    assert_eq!(group.detect(), [None]);
    assert_eq!(group.fail(1, 100), 0);
    assert!(group.detect().is_empty());
    group.policy.enabled = true;
    assert!(group.detect().is_empty());
}

#[derive(Debug, Clone)]
enum Step {
    Succeed(usize, u32),
    Fail(usize, u32),
    Connect(usize, bool),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..40_usize, 1..200_u32).prop_map(|(i, n)| Step::Succeed(i, n)),
        3 => (0..40_usize, 1..20_u32).prop_map(|(i, n)| Step::Fail(i, n)),
        1 => (0..40_usize, any::<bool>()).prop_map(|(i, up)| Step::Connect(i, up)),
        2 => (1..60_000_u64).prop_map(Step::Wait),
    ]
}

proptest! {
    /// The number of ejected endpoints stays within the limit. No endpoint is ejected without a
    /// failure, or for longer than the maximum.
    #[test]
    fn ejections_stay_within_their_bounds(
        endpoints in 1..40_usize,
        percent in 1..=100_u32,
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut group = Group::new(endpoints);
        group.policy.max_ejected_percent = percent;
        let mut has_failed = vec![false; endpoints];
        let mut ejected_at = vec![None; endpoints];
        for step in steps {
            match step {
                Step::Succeed(i, n) => group.succeed(i % endpoints, n),
                Step::Fail(i, n) => {
                    group.fail(i % endpoints, n);
                    has_failed[i % endpoints] = true;
                }
                Step::Connect(i, up) => group.is_connected[i % endpoints] = up,
                Step::Wait(ms) => group.now += Duration::from_millis(ms),
            }
            let before = group.ejected();
            group.detect();
            let serving = group.is_connected.iter().filter(|up| **up).count();
            let fraction = serving * percent as usize / 100;
            let most = fraction.max(1).min(serving.saturating_sub(1));
            prop_assert!(group.ejected() <= most.max(before));
            for (endpoint, ejected_at) in ejected_at.iter_mut().enumerate() {
                if !group.counters[endpoint].is_ejected() {
                    *ejected_at = None;
                    continue;
                }
                prop_assert!(has_failed[endpoint] && group.is_connected[endpoint]);
                let since = *ejected_at.get_or_insert(group.now);
                let longest = EJECTION_MAX.mul_f64(1.0 + EJECTION_JITTER);
                prop_assert!(group.now - since < longest + Duration::from_secs(60));
            }
        }
    }
}
