//! Healthy releases in services that make them look bad.

use trimtab_load::rate::Fault;
use trimtab_proto::requests::Status;
use trimtab_registry::rollout::NotificationKind::SteppedBack;
use trimtab_rollout::finding::{Errors, Finding};

use super::Verdict::{Held, Shipped};
use super::{Case, MEDIAN_MS, case, with_user};
use crate::findings::Expected::{self, Any, Drain, Has, Text};
use crate::findings::finding;

const PASSED: Expected = Text("it has passed in error-rate, success-rate, restarts, latency");
const FIRST_INSTANCE_FAILS: Expected = Has(
    finding!(Finding::Errors(Errors::InInstance { fault: Fault::Failure, instance, zone, .. })
        if instance.as_str() == "v2-0" && zone == "z0"),
);

#[rustfmt::skip]
pub(crate) static CASES: &[Case] = &[
    Case {
        bucket: |draw, other| with_user(0, 0.05, draw, other),
        ..case("one user gives up each call", Shipped, PASSED, |call| {
            call.status = Some(if call.draw < 0.05 { Status::TIMEOUT } else { Status::OK });
        })
    },
    Case {
        bucket: |draw, other| with_user(0, 0.1, draw, other),
        ..case("one user begins to get 404", Shipped, PASSED, |call| call.answer_if(call.draw < 0.1 && call.at.minute > 0.0, 404))
    },
    Case {
        bucket: |draw, other| with_user(0, 0.1, draw, other),
        ..case("one user begins to get 429", Shipped, PASSED, |call| call.answer_if(call.draw < 0.1 && call.at.minute > 0.0, 429))
    },
    Case {
        bucket: |draw, other| with_user(9_999, 0.6, draw, other),
        ..case("one user has most calls, and fast ones", Shipped, PASSED, |call| call.slow_if(call.draw < 0.6, 0.25))
    },
    Case {
        bucket: |draw, other| with_user(0, 0.05, draw, other),
        ..case("one user has slow calls", Shipped, PASSED, |call| call.slow_if(call.draw < 0.05, 15.0))
    },
    Case {
        bucket: |draw, other| with_user(0, 0.2, draw, other),
        ..case("one user calls a slow method", Shipped, PASSED, |call| {
            let is_of_user = call.is_of_rare_method(0.2);
            call.slow_if(is_of_user, 15.0);
        })
    },
    case("answers 400 instead of 500", Shipped, PASSED, |call| {
        call.answer_if(call.draw < 0.03, if call.is_canary { 400 } else { 500 });
    }),
    case("adds ETags", Shipped, PASSED, |call| {
        call.answer_if(call.is_canary && call.draw < 0.95, 304);
        call.bytes *= u64::from(call.status == Some(Status::OK));
    }),
    case("adds a slow method", Shipped, PASSED, |call| {
        let is_new = call.is_of_rare_method(0.06);
        call.answer_if(is_new && !call.is_canary, 404);
        call.slow_if(is_new, 15.0);
    }),
    Case {
        plan: |plan| plan.ignore.push("success-rate:get /m1/".to_owned()),
        watched_until: 25.0,
        ..case("removes a method, with --ignore", Shipped, PASSED, |call| {
            let is_old = call.is_of_rare_method(0.6);
            call.answer_if(is_old && call.is_canary, 404);
        })
    },
    Case {
        plan: |plan| plan.thresholds.push("latency=5x".to_owned()),
        watched_until: 25.0,
        ..case("is four times as slow, with --threshold", Shipped, PASSED, |call| call.slow_if(call.is_canary, 4.0))
    },
    Case {
        plan: |plan| plan.thresholds.push("error-rate=+5%".to_owned()),
        ..case("fails 2%, with --threshold", Shipped, PASSED, |call| call.answer_if(call.is_canary && call.draw < 0.02, 500))
    },
    case("is identical, with 20 methods and rare downloads", Shipped, PASSED, |call| {
        call.method = (call.draw * 20.0) as u32;
        // 10 to 200 ms. The square doubles the sigma.
        call.ms = 10.0 * f64::from(call.method + 1) * (call.ms / MEDIAN_MS).powi(2);
        if call.other_draw() < 1.0 / 3_000.0 {
            (call.bytes, call.body_ms) = (20 << 20, 4_000.0);
        }
    }),
    Case {
        instances: 2,
        ..case("callers eject an instance of each release in an outage", Shipped, PASSED, |call| {
            if (6.0..7.7).contains(&call.at.minute) {
                call.instance = 0;
                call.answer_if(call.draw < 0.3, 500);
            }
        })
    },
    Case {
        instances: 2,
        ..case("callers eject an instance of the control in an outage", Shipped, PASSED, |call| {
            if (6.0..7.7).contains(&call.at.minute) {
                call.instance *= usize::from(call.is_canary);
                call.answer_if(call.draw < 0.3, 500);
            }
        })
    },
    Case {
        instances: 2,
        also: |end| end.minute < 17.0,
        ..case("both releases answer 4% with 404", Shipped, PASSED, |call| call.answer_if(call.draw < 0.04, 404))
    },
    Case {
        requests_per_second: |at| if at.shipped_for > Some(2.0) { 60.0 } else { 20.0 },
        also: |end| !end.notifications.contains(&SteppedBack),
        watched_until: 35.0,
        ..case("ships, and a scanner asks for missing pages", Shipped, PASSED, |call| {
            call.answer_if(call.at.shipped_for > Some(2.0) && call.draw < 2.0 / 3.0, 404);
        })
    },
    case("a tenth of the calls to both releases time out after 30 s", Shipped, PASSED, |call| {
        if (6.0..9.0).contains(&call.at.minute) && call.draw < 0.1 {
            call.status = Some(Status::TIMEOUT);
            call.is_canary = call.other_draw() < call.at.earlier_share;
        }
    }),
    Case {
        also: |end| !end.notifications.contains(&SteppedBack),
        ..case("the control has a few long exports in the first step", Shipped, Text("it has passed in error-rate"), |call| {
            if (0.2..0.3).contains(&call.at.minute) && call.is_of_rare_method(0.04) {
                call.ms = 120_000.0;
            }
        })
    },
    case("the machine is four times as slow for 90 s", Shipped, PASSED, |call| {
        call.slow_if((6.0..7.5).contains(&call.at.minute), 4.0);
    }),
    Case {
        requests_per_second: |at| if at.shipped_for.is_some_and(|minutes| (2.0..12.0).contains(&minutes)) { 60.0 } else { 20.0 },
        watched_until: 40.0,
        ..case("ships, and three times the calls overload it", Shipped, Any, |call| call.slow_if(call.load > 15.0, 12.0))
    },
    Case {
        seconds_before: 20,
        also: |end| !end.notifications.contains(&SteppedBack),
        ..case("has long polls, and began 20 s ago", Shipped, Text("it has passed in error-rate"), |call| {
            // The first polls end 25 s after the service has begun.
            if call.is_of_rare_method(0.02 * f64::from(call.at.minute > 0.0)) {
                call.ms = 25_000.0;
            }
        })
    },
    case("one machine is 1.8 times as slow", Held(50), Drain("v2-0"), |call| {
        call.slow_if(call.is_canary && call.instance == 0, 1.8);
    }),
    case("one machine is 6 times as slow", Held(25), Drain("v2-0"), |call| {
        call.slow_if(call.is_canary && call.instance == 0, 6.0);
    }),
    case("callers use one instance of the control, and both releases fail 10%", Shipped, PASSED, |call| {
        call.instance *= usize::from(call.is_canary);
        call.answer_if(call.draw < 0.1, 500);
    }),
    Case {
        instances: 40,
        also: |end| end.minute < 20.0,
        ..case("has 40 instances, and both releases fail 5%", Shipped, PASSED, |call| call.answer_if(call.draw < 0.05, 500))
    },
    case("lessens an outage that began two minutes before", Shipped, PASSED, |call| {
        call.answer_if(call.at.minute > -2.0 && call.draw < if call.is_canary { 0.1 } else { 0.3 }, 500);
    }),
    case("one machine fails each call", Held(1), FIRST_INSTANCE_FAILS, |call| {
        call.answer_if(call.is_canary && call.instance == 0, 500);
    }),
    // After the third step back, only the stored message names the instance.
    case("one machine fails 10%", Held(1), Text("trimtab instance drain s v2-0"), |call| {
        call.answer_if(call.is_canary && call.instance == 0 && call.draw < 0.1, 500);
    }),
    Case {
        requests_per_second: |_| 10.0,
        ..case("has a cold cache for 300 calls", Shipped, PASSED, |call| {
            call.slow_if(call.is_canary && call.earlier_requests < 300, 5.0);
        })
    },
    case("is a JVM that compiles its code", Shipped, PASSED, |call| {
        let requests = call.earlier_requests as f64;
        call.slow_if(call.is_canary, 1.0 + 50.0 / (1.0 + requests).powi(2) + 3.0 * (-requests / 250.0).exp());
    }),
];
