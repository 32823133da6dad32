//! Tests for load report contents, using simulated time.

use std::time::Duration;

use super::*;
use crate::outcome::Outcome;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// A caller that sends requests to groups v1 and v2. Each group has one instance, named after it.
struct Caller {
    loads: Loads,
    _groups: [Arc<GroupLoad>; 2],
    now: Instant,
}

impl Caller {
    fn new() -> Self {
        let loads = Loads::new(&"catalog".into());
        Self {
            _groups: ["v1", "v2"].map(|group| loads.group(&group.into())),
            loads,
            now: Instant::now(),
        }
    }

    /// Creates a caller that has already reported 100 responses from v1, each with latency `wait`.
    fn with_baseline(wait: Duration) -> Self {
        let mut caller = Self::new();
        (0..100).for_each(|_| caller.call("v1", wait, Outcome::Success));
        caller.report("v1");
        caller
    }

    fn start(&self, group: &str) -> InFlightRequest {
        let group = group.into();
        let load = self.loads.group(&group);
        load.record_request_start(&group, None, None, true, self.now)
    }

    fn end(&self, group: &str, call: &InFlightRequest, outcome: Outcome) {
        let group = group.into();
        let load = self.loads.group(&group);
        load.record_request_end(&group, call, outcome, self.now);
    }

    fn call(&mut self, group: &str, wait: Duration, outcome: Outcome) {
        let call = self.start(group);
        self.now += wait;
        self.end(group, &call, outcome);
    }

    /// Takes a report and returns the group's `(requests, failures)`.
    fn report(&self, group: &str) -> (u64, u64) {
        let mut reports = self.loads.report(self.now, true).into_iter();
        let report = reports.find(|report| *report.group == *group).unwrap();
        (report.counts.requests, report.counts.errors.failed)
    }
}

#[test]
fn report_covers_requests_since_the_previous_report() {
    let mut caller = Caller::new();
    for outcome in [Outcome::Failure, Outcome::ClientError, Outcome::Success] {
        caller.call("v1", ms(30), outcome);
    }
    caller.call("v1", ms(0), Outcome::NotSent);
    let _open = caller.start("v1");
    let reports = caller.loads.report(caller.now + ms(500), false);
    let [report] = &reports[..] else {
        panic!("expected a report for v1 only: {reports:?}");
    };
    let counts = &report.counts;
    assert_eq!((counts.requests, counts.latency_total), (3, ms(30)));
    assert_eq!((counts.errors.failed, counts.errors.client), (1, 1));
    assert_eq!(counts.instances["v1"].errors, counts.errors);
    assert_eq!(
        (report.in_flight, report.last_request_age),
        (1, Some(ms(500)))
    );
    assert_eq!(caller.loads.in_flight(), [("v1".into(), 1)]);
    assert!(caller.loads.report(caller.now, false).is_empty());
    assert_eq!(caller.loads.report(caller.now, true).len(), 2);
}

#[test]
fn hung_request_counts_as_one_failure_regardless_of_outcome() {
    for outcome in [Outcome::Success, Outcome::Failure, Outcome::Canceled] {
        for group in ["v1", "v2"] {
            let mut caller = Caller::with_baseline(ms(5));
            let call = caller.start(group);
            for expected in [(0, 0), (1, 1), (0, 0)] {
                caller.now += ms(3_000);
                assert_eq!(caller.report(group), expected);
            }
            caller.end(group, &call, outcome);
            assert_eq!(caller.report(group), (0, 0));
            assert!(caller.loads.in_flight().is_empty());
        }
    }
}

#[test]
fn slow_canary_does_not_raise_the_baseline() {
    let mut caller = Caller::with_baseline(ms(5));
    (0..10).for_each(|_| caller.call("v2", ms(20_000), Outcome::Success));
    caller.report("v2");
    let _call = caller.start("v2");
    caller.now += ms(6_000);
    assert_eq!(caller.report("v2"), (1, 1));
}

#[test]
fn hung_requests_are_detected_in_the_busiest_group() {
    let mut caller = Caller::with_baseline(ms(5));
    (0..200).for_each(|_| caller.call("v2", ms(5), Outcome::Success));
    let _hanging = caller.start("v2");
    let mut failed = 0;
    for _ in 0..6 {
        caller.now += ms(1_000);
        caller.call("v2", ms(5), Outcome::Success);
        failed += caller.report("v2").1;
    }
    assert_eq!(failed, 1);
}

#[test]
fn long_polls_do_not_fail() {
    for has_other_requests in [false, true] {
        let mut caller = Caller::new();
        for _ in 0..3 {
            let polls = ["v1", "v2"].map(|group| (group, caller.start(group)));
            for _ in 0..60 {
                caller.now += ms(1_000);
                if has_other_requests {
                    caller.call("v1", ms(5), Outcome::Success);
                }
                let reports = caller.loads.report(caller.now, true);
                let mut counts = reports.iter().map(|report| &report.counts);
                assert!(counts.all(|counts| counts.errors.failed == 0));
            }
            for (group, poll) in polls {
                caller.end(group, &poll, Outcome::Success);
            }
        }
    }
}

#[test]
fn long_stream_that_the_caller_drops_is_a_success() {
    let mut caller = Caller::with_baseline(ms(5));
    let mut call = caller.start("v2");
    let v2 = caller.loads.group(&"v2".into());
    v2.record_response_start("v2", &mut call, caller.now);
    caller.now += ms(3_600_000);
    assert_eq!(caller.report("v2"), (0, 0));
    caller.end("v2", &call, Outcome::Canceled);
    assert_eq!(caller.report("v2"), (1, 0));
}

#[test]
fn canceled_request_fails_only_after_an_unusually_long_wait() {
    for (baseline, wait, expected) in [(5, 50, (0, 0)), (5, 200, (1, 1)), (900, 1_000, (0, 0))] {
        let mut caller = Caller::with_baseline(ms(baseline));
        caller.call("v2", ms(wait), Outcome::Canceled);
        assert_eq!(caller.report("v2"), expected, "{baseline} ms, {wait} ms");
    }
}

#[test]
fn early_hedges_only_count_against_an_unresponsive_instance() {
    let mut caller = Caller::with_baseline(ms(2));
    for _ in 0..20 {
        caller.call("v2", ms(20), Outcome::Superseded);
        caller.call("v2", ms(2), Outcome::Success);
    }
    assert_eq!(caller.report("v2"), (20, 0));
    (0..20).for_each(|_| caller.call("v2", ms(20), Outcome::Superseded));
    assert_eq!(caller.report("v2"), (16, 16));
}

#[test]
fn request_that_finds_no_instance_is_reported_once() {
    let (loads, now) = (Loads::new(&"catalog".into()), Instant::now());
    loads.wait(AttemptKind::First, None).disarm();
    drop(loads.wait(AttemptKind::Retry, None));
    assert!(loads.report(now, false).is_empty());
    drop(loads.wait(AttemptKind::First, None));
    let GroupReport { group, counts, .. } = &loads.report(now, false)[0];
    assert_eq!(
        (&**group, counts.requests, counts.errors.failed),
        ("", 1, 1)
    );
    assert!(loads.report(now, true).is_empty());
}

#[test]
fn group_without_endpoints_is_forgotten_after_its_last_report() {
    let (loads, now) = (Loads::new(&"catalog".into()), Instant::now());
    loads.group(&"v1".into()).record_unreachable();
    assert_eq!(loads.report(now, true).len(), 1);
    assert!(loads.report(now, true).is_empty());
}

#[test]
fn error_on_an_accepted_stream_counts_even_if_its_request_body_is_idle() {
    for error in [Outcome::Failure, Outcome::Overloaded] {
        let caller = Caller::new();
        let group = caller.loads.group(&"v2".into());
        let mut call = caller.start("v2");
        let upload = Arc::new(Upload::default());
        group.track_upload(&mut call, Arc::clone(&upload));
        upload.stall(caller.now);
        let later = caller.now + ms(3_000);

        // Without response headers, the server may have given up waiting for the body.
        assert_eq!(call.attribute_outcome(error, later), Outcome::UploadFailed);

        group.record_response_start("v2", &mut call, caller.now + ms(5));
        assert_eq!(call.attribute_outcome(error, later), error);

        upload.fail();
        assert_eq!(call.attribute_outcome(error, later), Outcome::UploadFailed);
    }
}
