//! Scenarios in which the canary is worse than the control.

use trimtab_proto::requests::Status;
use trimtab_rollout::finding::{Finding, Mean, Quantity};

use super::Verdict::{Held, RolledBack};
use super::{Case, case, with_user};
use crate::findings::Expected::{self, ErrorStatus, ErrorsIn, Has, StatusIn, Text};
use crate::findings::{ANY_LATENCY, NO_ROLLBACK_TO_FAILING_CONTROL, finding};

const IN_FLIGHT: Expected = Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
    Quantity::InFlight,
    _
))));
const RESPONSE_SIZE: Expected = Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
    Quantity::ResponseSize(_),
    _
))));
const OVERALL_LATENCY: Expected = Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
    Quantity::Latency,
    _
))));
const MEAN_LATENCY: Expected = Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
    Quantity::Latency | Quantity::MethodLatency(_),
    _
))));
const P99_LATENCY: Expected = Has(finding!(Finding::Mean(Mean::ExceedsThreshold(
    Quantity::Percentile("p99"),
    _
))));
const CAN_IGNORE_M1: Expected = Has(
    finding!(Finding::SuggestIgnore { signal: "success-rate", detail }
    if detail.as_deref() == Some("GET /m1")),
);

#[rustfmt::skip]
pub(crate) static CASES: &[Case] = &[
    case("hangs", RolledBack(4.0), ErrorStatus("timeout"), |request| {
        request.status = Some(if request.is_canary { Status::TIMEOUT } else { Status::OK });
    }),
    case("5% of responses are broken", RolledBack(6.0), ErrorStatus("broken response"), |request| {
        if request.is_canary && request.draw < 0.05 {
            request.status = Some(Status::BROKEN);
        }
    }),
    case("30% of responses never complete", RolledBack(13.0), IN_FLIGHT, |request| {
        request.status.take_if(|_| request.is_canary && request.draw < 0.3);
    }),
    case("5% of responses never complete", RolledBack(10.0), IN_FLIGHT, |request| {
        request.status.take_if(|_| request.is_canary && request.draw < 0.05);
    }),
    case("fails with a gRPC status", RolledBack(4.0), ErrorStatus("INTERNAL"), |request| {
        request.status = Some(Status::grpc(if request.is_canary { 13 } else { 0 }));
    }),
    case("redirects", RolledBack(3.0), ErrorStatus("302"), |request| request.respond_if(request.is_canary, 302)),
    case("returns 401 while the control fails 0.3%", RolledBack(3.0), ErrorStatus("401"), |request| {
        request.respond_if(request.draw < 0.003, 500);
        request.respond_if(request.is_canary, 401);
    }),
    case("sends empty pages", RolledBack(18.0), RESPONSE_SIZE, |request| {
        request.bytes *= u64::from(!request.is_canary);
    }),
    case("a method with 0.2% of traffic fails", RolledBack(15.0), ErrorsIn("GET /m1"), |request| {
        let is_rare = request.assign_rare_method(0.002);
        request.respond_if(is_rare && request.is_canary, 500);
    }),
    case("a method with 1% fails, and all others 2%", RolledBack(10.0), StatusIn("GET /m1", 500), |request| {
        let is_rare = request.assign_rare_method(0.01);
        request.respond_if(is_rare && request.is_canary || request.other_draw() < 0.02, 500);
    }),
    case("one of 20 methods fails 40%, and all others 1%", RolledBack(15.0), ErrorsIn("GET /m19"), |request| {
        // Method 19 receives 1% of traffic.
        request.method = (request.draw * 19.19) as u32;
        let fraction = if request.is_canary && request.method == 19 { 0.4 } else { 0.01 };
        request.respond_if(request.other_draw() < fraction, 500);
    }),
    case("a method with 3% gets 404, and all others 4%", RolledBack(7.0), CAN_IGNORE_M1, |request| {
        let is_rare = request.assign_rare_method(0.03);
        request.respond_if(is_rare && request.is_canary || request.other_draw() < 0.04, 404);
    }),
    case("a method with 1% gets 404, and callers use only one instance", RolledBack(15.0), ErrorsIn("GET /m1"), |request| {
        let is_rare = request.assign_rare_method(0.01);
        request.instance = 0;
        request.respond_if(is_rare && request.is_canary || request.other_draw() < 0.04, 404);
    }),
    case("a rare login returns 500 instead of 302", RolledBack(12.0), StatusIn("GET /m1", 500), |request| {
        let is_login = request.assign_rare_method(0.005);
        request.respond_if(is_login, if request.is_canary { 500 } else { 302 });
    }),
    case("a method with 1% is 20 times as slow", RolledBack(15.0), ANY_LATENCY, |request| {
        let is_rare = request.assign_rare_method(0.01);
        request.slow_if(is_rare && request.is_canary, 20.0);
    }),
    case("2% of requests take 500 ms longer", RolledBack(10.0), ANY_LATENCY, |request| {
        request.ms += 500.0 * f64::from(request.is_canary && request.draw < 0.02);
    }),
    Case {
        requests_per_second: |_| 200.0,
        ..case("2% of requests take 100 ms longer", RolledBack(10.0), P99_LATENCY, |request| {
            request.ms += 100.0 * f64::from(request.is_canary && request.draw < 0.02);
        })
    },
    case("twice as slow", RolledBack(10.0), OVERALL_LATENCY, |request| request.slow_if(request.is_canary, 2.0)),
    Case {
        instances: 1,
        ..case("twice as slow, with one instance", RolledBack(10.0), MEAN_LATENCY, |request| request.slow_if(request.is_canary, 2.0))
    },
    Case {
        extra_check: |summary| summary.shares.iter().all(|share| *share < 25),
        ..case("80 times as slow", RolledBack(20.0), MEAN_LATENCY, |request| request.slow_if(request.is_canary, 80.0))
    },
    case("sends its body 800 ms after its headers", RolledBack(20.0), MEAN_LATENCY, |request| {
        request.body_ms += 800.0 * f64::from(request.is_canary);
    }),
    Case {
        bucket: |draw, other| with_user(0, 0.0, draw, other),
        ..case("fails for all sticky users", RolledBack(5.0), ErrorStatus("500"), |request| request.respond_if(request.is_canary && request.draw < 0.3, 500))
    },
    Case {
        bucket: |draw, other| with_user(0, 0.0, draw, other),
        ..case("is slow for all sticky users", RolledBack(10.0), ANY_LATENCY, |request| request.slow_if(request.is_canary, 2.0))
    },
    Case {
        bucket: |draw, _| Some(if draw < 0.5 { 0 } else { 9_999 }),
        ..case("fails for its only user", RolledBack(5.0), ErrorStatus("500"), |request| request.respond_if(request.is_canary, 500))
    },
    case("is twice as slow, and 5% of requests are downloads", RolledBack(11.0), MEAN_LATENCY, |request| {
        request.body_ms = if request.draw < 0.05 { 10_000.0 } else { 0.1 };
        request.slow_if(request.is_canary, 2.0);
    }),
    Case {
        extra_check: |summary| !summary.shares.contains(&90),
        ..case("is twice as slow, and the control fails for ten seconds", RolledBack(45.0), MEAN_LATENCY, |request| {
            request.slow_if(request.is_canary, 2.0);
            request.respond_if(!request.is_canary && (2.6..2.8).contains(&request.at.minute.rem_euclid(3.0)), 500);
        })
    },
    case("fails, and callers use only one instance", RolledBack(12.0), ErrorStatus("500"), |request| {
        request.instance = 0;
        request.respond_if(request.is_canary, 500);
    }),
    Case {
        bucket: |draw, other| with_user(9_999, 0.3, draw, other),
        ..case("fails 5%, and one user on the control gets 404s", RolledBack(8.0), ErrorStatus("500"), |request| {
            request.respond_if(request.is_canary && request.other_draw() < 0.05, 500);
            request.respond_if(request.draw < 0.3, 404);
        })
    },
    case("has a dead route, and the control has always redirected 8%", RolledBack(10.0), ErrorStatus("500"), |request| {
        let is_dead = request.assign_rare_method(0.02);
        request.respond_if(!request.is_canary && request.other_draw() < 0.08, 302);
        request.respond_if(is_dead && request.is_canary, 500);
    }),
    Case {
        bucket: |draw, other| with_user(9_999, 0.1, draw, other),
        ..case("fails 5%, and one user on the control retries a failing request", RolledBack(15.0), ErrorStatus("500"), |request| {
            request.respond_if(request.is_canary && request.other_draw() < 0.05, 500);
            request.respond_if(request.draw < 0.1, 500);
        })
    },
    Case {
        monitored_until: 60.0,
        ..case("ships, and is then ten times as slow", RolledBack(35.0), Text("v2's mean latency"), |request| {
            let is_slow = request.at.shipped_for > Some(2.0);
            request.slow_if(request.is_canary && is_slow, 10.0);
            // The control cold-starts, because `earlier_requests` resets while it's idle.
            request.respond_if(!request.is_canary && is_slow && request.earlier_requests < 3, 500);
        })
    },
    Case {
        extra_check: |summary| summary.shares == [1, 5, 25, 50] || summary.shares == [1, 5, 25],
        ..case("fixes a route, but is 2.5 times as slow", Held(25), NO_ROLLBACK_TO_FAILING_CONTROL, |request| {
            let is_route = request.assign_rare_method(0.1);
            request.respond_if(is_route && !request.is_canary, 500);
            request.slow_if(request.is_canary, 2.5);
        })
    },
];
