//! Bad and healthy releases, with the verdict that each must get. `releases.rs` simulates their
//! calls.

use std::f64::consts::TAU;
use std::time::Duration;

use rand::{Rng, RngExt as _};

use self::Verdict::{RolledBack, Shipped, Stopped};

/// A release, its control, and their calls.
#[derive(Debug)]
pub(crate) struct Case {
    /// Its name in the message of a failed test.
    pub(crate) name: &'static str,
    /// How its rollout must end.
    pub(crate) verdict: Verdict,
    /// The part of the calls that `change` applies to.
    part: f64,
    change: fn(&mut Call),
    /// Applies to all calls first. It gets a random number from 0 to 1.
    base: fn(&mut Call, f64),
}

/// The end of a rollout. Its message must have the text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    /// It is done.
    Shipped,
    /// It is rolled back or held.
    Stopped(&'static str),
    /// It is rolled back.
    RolledBack(&'static str),
}

/// One request, and what each release would answer.
#[derive(Debug)]
pub(crate) struct Call {
    /// The path is `/m0` for 0.
    pub(crate) method: u32,
    /// Of a sticky call.
    pub(crate) bucket: Option<u16>,
    /// Of the canary and the control.
    pub(crate) answers: [Answer; 2],
}

/// A response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answer {
    /// The HTTP status.
    pub(crate) status: u16,
    /// The time until the headers.
    pub(crate) latency: Duration,
    /// The size of the body.
    pub(crate) bytes: usize,
    /// What goes wrong apart from the status.
    pub(crate) fault: Option<Fault>,
}

/// A fault that the HTTP status does not show.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// No headers come.
    Hangs,
    /// The connection closes within the body.
    Breaks,
    /// The body never ends.
    Stalls,
    /// The body ends with the gRPC-web status INTERNAL.
    GrpcWeb,
}

/// All cases.
pub(crate) static CASES: &[Case] = &[
    case("hangs", RolledBack("timeout for GET /m0"), 1.0, |call| {
        call.answers[0].fault = Some(Fault::Hangs)
    }),
    case("breaks", RolledBack("broken response"), 0.05, |call| {
        call.answers[0].fault = Some(Fault::Breaks)
    }),
    case("stalls", Stopped("open calls"), 0.3, |call| {
        call.answers[0].fault = Some(Fault::Stalls)
    }),
    case("grpc-web", RolledBack("INTERNAL"), 1.0, |call| {
        call.answers[0].fault = Some(Fault::GrpcWeb)
    }),
    case("redirects", RolledBack("302 for GET /m0"), 1.0, |call| {
        call.answers[0].status = 302
    }),
    case("empty", Stopped("response size"), 1.0, |call| {
        call.answers[0].bytes = 0
    }),
    case("rare-method-fails", Stopped("GET /m1"), 0.002, |call| {
        (call.method, call.answers[0].status) = (1, 500)
    }),
    Case {
        base: |call, draw| {
            // Method 19 has 0.6 % of the calls here. With the failing ones it has 1 %.
            call.method = (draw * 19.115) as u32;
            if (draw * 1e4).fract() < 0.01 {
                call.both(|answer| answer.status = 500);
            }
        },
        ..case("one-of-20-fails", Stopped("GET /m19"), 0.004, |call| {
            (call.method, call.answers[0].status) = (19, 500)
        })
    },
    case("rare-method-slow", Stopped("latency"), 0.01, |call| {
        call.method = 1;
        call.answers[0].latency *= 20;
    }),
    case("slow-tail", Stopped("latency"), 0.02, |call| {
        call.answers[0].latency += Duration::from_millis(500)
    }),
    case("twice-as-slow", Stopped("latency"), 1.0, |call| {
        call.answers[0].latency *= 2
    }),
    sticky("all-users-fail", RolledBack("500"), 0.3, |call| {
        call.answers[0].status = 500
    }),
    sticky("all-users-slow", Stopped("latency"), 1.0, |call| {
        call.answers[0].latency *= 2
    }),
    sticky("user-cancels", Shipped, 0.05, |call| {
        call.of_user(0, |answer| answer.fault = Some(Fault::Hangs))
    }),
    sticky("user-gets-404", Shipped, 0.1, |call| {
        call.of_user(0, |answer| answer.status = 404)
    }),
    sticky("user-gets-429", Shipped, 0.1, |call| {
        call.of_user(0, |answer| answer.status = 429)
    }),
    sticky("user-has-most-calls", Shipped, 0.6, |call| {
        call.of_user(9_999, |answer| answer.latency /= 4)
    }),
    sticky("user-has-slow-calls", Shipped, 0.05, |call| {
        call.of_user(0, |answer| answer.latency *= 15)
    }),
    sticky("user-has-slow-method", Shipped, 0.2, |call| {
        call.method = 1;
        call.of_user(0, |answer| answer.latency *= 15);
    }),
    case("400-for-500", Shipped, 0.03, |call| {
        (call.answers[0].status, call.answers[1].status) = (400, 500)
    }),
    case("adds-etags", Shipped, 0.95, |call| {
        (call.answers[0].status, call.answers[0].bytes) = (304, 0)
    }),
    case("adds-slow-method", Shipped, 0.06, |call| {
        (call.method, call.answers[1].status) = (1, 404);
        call.answers[0].latency *= 15;
    }),
    Case {
        base: |call, draw| {
            call.method = (draw * 20.0) as u32;
            // 10 to 200 ms. The square doubles the sigma.
            let median = 0.01 * f64::from(call.method + 1);
            call.both(|answer| {
                answer.latency = Duration::from_secs_f64(
                    median * (answer.latency.as_secs_f64() / MEDIAN_SECONDS).powi(2),
                )
            });
        },
        ..case("identical", Shipped, 1.0 / 3_000.0, |call| {
            call.both(|answer| answer.bytes = 20 << 20)
        })
    },
];

const MEDIAN_SECONDS: f64 = 0.02;

const fn case(name: &'static str, verdict: Verdict, part: f64, change: fn(&mut Call)) -> Case {
    Case {
        name,
        verdict,
        part,
        change,
        base: |_, _| {},
    }
}

const fn sticky(name: &'static str, verdict: Verdict, part: f64, change: fn(&mut Call)) -> Case {
    Case {
        base: |call, draw| call.bucket = Some((draw * 10_000.0) as u16),
        ..case(name, verdict, part, change)
    }
}

impl Case {
    /// Draws a call. The usual latency is log-normal around 20 ms, with a sigma of 0.5.
    pub(crate) fn call(&self, random: &mut impl Rng) -> Call {
        let latency = Duration::from_secs_f64(MEDIAN_SECONDS * (0.5 * normal(random)).exp());
        let answer = Answer {
            status: 200,
            latency,
            bytes: 300,
            fault: None,
        };
        let mut call = Call {
            method: 0,
            bucket: None,
            answers: [answer; 2],
        };
        (self.base)(&mut call, random.random());
        if random.random::<f64>() < self.part {
            (self.change)(&mut call);
        }
        call
    }
}

impl Call {
    fn both(&mut self, change: impl Fn(&mut Answer)) {
        self.answers.iter_mut().for_each(change);
    }

    fn of_user(&mut self, bucket: u16, change: impl Fn(&mut Answer)) {
        self.bucket = Some(bucket);
        self.both(change);
    }
}

/// Draws from the standard normal distribution, by the transform of Box and Muller.
pub(crate) fn normal(random: &mut impl Rng) -> f64 {
    let [a, b]: [f64; 2] = random.random();
    (-2.0 * (1.0 - a).ln()).sqrt() * (TAU * b).cos()
}
