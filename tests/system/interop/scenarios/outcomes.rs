//! Envoy and the client crate report each kind of call under the same method and status.

use std::path::Path;
use std::thread;
use std::time::Duration;

use tokio::task::JoinHandle;
use trimtab_client::Client;
use trimtab_proto::requests::{Outcome, Status};
use trimtab_proto::v1::{AlarmKind, DescribeResponse, RequestCount};
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_at_most, wait_until};

use crate::callers::reported::{Reported, assert_becomes};
use crate::callers::{Edge, Kind};
use crate::installs::Installs;
use crate::scripted::{Answer, Caller, Fault, Instance, instance};
use crate::stage::Stage;
use crate::table::{self, Cell, Column};

/// A call that is given up at once has waited far less than this latency.
const USUAL: Answer = Answer {
    status: 200,
    latency: Duration::from_millis(700),
    bytes: 10,
    fault: None,
};

const PATH: &str = "/v1//4711/a.b/x1y2z3/more?q=1";
const METHOD: &str = "GET /v1/*/a.b/*";

/// What happens, the status and the fault of the response, and the reported status.
const REQUESTS: [(&str, u16, Option<Fault>, &str); 8] = [
    ("a redirect", 302, None, "302"),
    ("a client error", 403, None, "403"),
    ("a rate limit", 429, None, "429, failed"),
    ("a server error", 503, None, "503, failed"),
    (
        "a body that breaks",
        200,
        Some(Fault::Breaks),
        "broken response, failed",
    ),
    (
        "an error in a gRPC-web body",
        200,
        Some(Fault::GrpcWeb),
        "INTERNAL, failed",
    ),
    (
        "a call that its caller gives up early",
        200,
        Some(Fault::Hangs),
        "cancelled",
    ),
    (
        "a call that hangs",
        103,
        Some(Fault::Hangs),
        "timeout, failed",
    ),
];

/// One kind of caller, with a service of its own. v1 has all calls.
struct Side<'a> {
    kind: Kind,
    service: &'static str,
    /// Without details, Envoy reports all calls under the method "other".
    has_details: bool,
    caller: Caller,
    v1: Instance,
    _v2: Instance,
    reported: Reported,
    stage: &'a Stage,
}

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let stage = Stage::single(directory);
    let runtime = &stage.console.runtime;
    let _here = runtime.enter();
    let client = Client::new(&stage.registry.endpoints()).expect("a client");
    let services = [
        (Kind::Crate, "by-crate"),
        (Kind::Envoy, "by-envoy"),
        (Kind::Envoy, "idle"),
    ];
    let mut sides = services.map(|(kind, service)| Side {
        kind,
        service,
        has_details: service != "idle",
        caller: Caller::new(&client, None),
        v1: runtime.block_on(instance(&client, service, "v1")),
        _v2: runtime.block_on(instance(&client, service, "v2")),
        reported: Reported::new(&stage, service),
        stage: &stage,
    });
    // Envoy reports details while two groups have weight. The share of v3 goes to v1.
    let v3 = runtime.block_on(instance(&client, "by-envoy", "v3"));
    stage
        .registry
        .print(&["shift", "by-envoy", "v1=99%", "v3=1%"]);
    let drain = ["instance", "drain", "by-envoy", v3.id()];
    stage.registry.print(&drain);
    let flags = ["--static-listener", "--keep-bucket-header"];
    let edge = Edge::start_with(&stage.ground(installs), "edge", &flags);
    for side in &mut sides[1..] {
        side.caller = Caller::new(&client, Some(&edge));
    }
    let (idle, sides) = sides.split_last().expect("three sides");
    thread::scope(|scope| {
        scope.spawn(|| without_details(idle));
        with_details(sides);
    });
}

fn with_details(sides: &[Side<'_>]) {
    // A scanner comes first. The real method must still get a name.
    scan(&sides[1]);
    table::row("report of a success", sides, success);
    table::row("report of a call with a bucket", sides, sticky_success);
    table::row("report of a body that stalls", sides, stalled_bodies);
    for (what, status, fault, expected) in REQUESTS {
        let what = format!("report of {what}");
        table::row(&what, sides, |side| {
            one_request(side, (status, fault), expected)
        });
    }
    let what = "a rule sends calls to a release that fails: it raises an alarm";
    table::row(what, sides, failures_by_rule);
}

/// Envoy finds the same statuses without its Lua filter. An alarm switches that filter on.
fn without_details(side: &Side<'_>) {
    scan(side);
    for _ in 0..20 {
        side.begin(PATH, USUAL, &[]);
    }
    let has_successes = |counts: &[RequestCount]| {
        counts
            .iter()
            .any(|count| (count.status, count.requests) == (0, 20))
    };
    side.judge("20 calls", has_successes)
        .assert_held("successes");
    let methods = side.reported.group("v1").methods;
    assert!(
        methods.iter().all(|requests| requests.method == "other"),
        "{methods:?}"
    );
    for (what, status, fault, expected) in REQUESTS {
        one_request(side, (status, fault), expected).assert_held(what);
    }
    failures_by_rule(side).assert_held("the method in the status");
}

/// Requests 200 paths that do not exist, and a page as if it were a gRPC method.
fn scan(side: &Side<'_>) {
    let visit = |path: &str, status, content_type| {
        let answer = Answer {
            status,
            latency: Duration::ZERO,
            ..USUAL
        };
        side.call(path, answer, &[("content-type", content_type)]);
    };
    for index in 0..400 {
        let path = format!("/a{}/b{}", index / 40, index / 2 % 20);
        visit(&path, 404, "text/plain");
    }
    visit("/", 200, "application/grpc");
    assert_becomes("the calls of the scanner, none failed", &(401, 0), || {
        let totals = side.reported.totals("v1");
        (totals.requests, totals.errors)
    });
}

fn success(side: &Side<'_>) -> Cell {
    // Envoy names a method from its second request on.
    let refused = Answer {
        status: 400,
        latency: Duration::ZERO,
        ..USUAL
    };
    side.call(PATH, refused, &[]);
    for _ in 0..20 {
        side.begin(PATH, USUAL, &[]);
    }
    // A busy machine can only add to the latency.
    let micros_min = 20 * USUAL.latency.as_micros() as u64;
    side.judge("with its latency and size", |counts| {
        let timed: u64 = side.reported.totals("v1").latency_buckets.iter().sum();
        let is_expected = |count: &RequestCount| {
            (count.status, count.bucket_set) == (Status::OK.number(), None)
                && (count.requests, count.response_bytes) == (20, 200)
                && count.latency_micros >= micros_min
        };
        timed >= 20 && counts.iter().any(is_expected)
    })
}

fn sticky_success(side: &Side<'_>) -> Cell {
    side.call(PATH, USUAL, &[("trimtab-bucket", "1237")]);
    side.judge("with its set of users", |counts| {
        let is_expected = |count: &RequestCount| (count.requests, count.bucket_set) == (1, Some(7));
        counts.iter().any(is_expected) && side.reported.totals("v1").sticky_requests == 1
    })
}

fn stalled_bodies(side: &Side<'_>) -> Cell {
    let stalls = Answer {
        fault: Some(Fault::Stalls),
        ..USUAL
    };
    let time = || side.reported.totals("v1").in_flight_millis;
    let before = time();
    let requests = [(); 3].map(|()| side.begin("/stream", stalls, &[]));
    side.until("three calls in flight", |status| {
        status.group("v1").is_some_and(|group| group.in_flight == 3)
    });
    // A report adds a second for each open call.
    let is_timed = wait_at_most(WAIT_TIMEOUT, || (time() >= before + 3_000).then_some(()));
    requests.iter().for_each(JoinHandle::abort);
    Cell::judged("in flight".to_owned(), is_timed.is_some())
}

fn one_request(side: &Side<'_>, (status, fault): (u16, Option<Fault>), expected: &str) -> Cell {
    let answer = Answer {
        status,
        fault,
        latency: Duration::ZERO,
        ..USUAL
    };
    if (side.kind, answer.fault) == (Kind::Crate, Some(Fault::GrpcWeb)) {
        return Cell::cannot("reads only headers");
    }
    let requests = |counts: &[RequestCount]| counts.iter().map(|count| count.requests).sum::<u64>();
    let (reported_before, requests_before) = (requests(&side.counts()), side.v1.requests());
    // Without details, Envoy reads a body only if the request is gRPC-web too.
    let is_web = fault == Some(Fault::GrpcWeb) && !side.has_details;
    let headers = Vec::from_iter(is_web.then_some(("content-type", "application/grpc-web")));
    let call = side.begin(PATH, answer, &headers);
    if expected == "cancelled" {
        wait_until("the request at its instance", || {
            (side.v1.requests() > requests_before).then_some(())
        });
        call.abort();
    }
    side.judge(expected, |counts| {
        let is_expected = |count: &RequestCount| count.requests == 1 && describe(count) == expected;
        requests(counts) == reported_before + 1 && counts.iter().any(is_expected)
    })
}

fn failures_by_rule(side: &Side<'_>) -> Cell {
    let registry = &side.stage.registry;
    let rule = ["--to=v2", "--path-prefix=/api/", "--wait"];
    registry.print(&[&["rules", side.service][..], &rule].concat());
    let fails = Answer {
        status: 500,
        ..USUAL
    };
    let call = || (0..30).for_each(|_| drop(side.begin("/api/cart", fails, &[])));
    // Without details, the first calls only raise the alarm.
    let is_named = wait_at_most(WAIT_TIMEOUT, || {
        call();
        side.call("/api/cart", fails, &[]);
        let screen = registry.print(&["status", side.service]);
        screen.contains("GET /api/cart").then_some(())
    });
    side.until("an alarm", |status| {
        let mut kinds = status.alarms.iter().map(|alarm| alarm.kind());
        kinds.any(|kind| {
            matches!(
                kind,
                AlarmKind::ReleaseHighErrorRate | AlarmKind::HighErrorRate
            )
        })
    });
    Cell::judged("yes".to_owned(), is_named.is_some())
}

/// For example "503, failed".
fn describe(count: &RequestCount) -> String {
    let status = Status::from_number(count.status);
    match status.outcome() {
        Outcome::Failure => format!("{status}, failed"),
        _ => status.to_string(),
    }
}

impl Side<'_> {
    /// Begins a call. It is given up if its task is aborted.
    fn begin(&self, path: &str, answer: Answer, headers: &[(&str, &str)]) -> JoinHandle<()> {
        let mut request = self.caller.request(self.service, path, answer);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let call = self.caller.clone().send(request);
        self.stage.console.runtime.spawn(call)
    }

    /// Makes a call, and waits for its end.
    fn call(&self, path: &str, answer: Answer, headers: &[(&str, &str)]) {
        let call = self.begin(path, answer, headers);
        self.stage.console.runtime.block_on(call).expect("ended");
    }

    /// The reported calls to [`METHOD`] of v1. Without details, all its calls.
    fn counts(&self) -> Vec<RequestCount> {
        let methods = self.reported.group("v1").methods.into_iter();
        let found = methods.filter(|requests| requests.method == METHOD || !self.has_details);
        found.flat_map(|requests| requests.counts).collect()
    }

    /// Waits until the reported calls are right. If they never are, the cell has them.
    fn judge(&self, text: &str, is_right: impl Fn(&[RequestCount]) -> bool) -> Cell {
        match wait_at_most(WAIT_TIMEOUT, || is_right(&self.counts()).then_some(())) {
            Some(()) => Cell::judged(text.to_owned(), true),
            None => Cell::judged(format!("{:?}", self.counts()), false),
        }
    }

    fn until(&self, what: &str, is_reached: impl Fn(&DescribeResponse) -> bool) {
        let console = &self.stage.console;
        wait_until(&format!("{what} in the status of {}", self.service), || {
            let status = console.operator.describe(self.service);
            console.runtime.block_on(status).ok().filter(&is_reached)
        });
    }
}

impl Column for Side<'_> {
    fn kind(&self) -> Kind {
        self.kind
    }
}
