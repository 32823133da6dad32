//! Envoy and the client crate report each kind of call under the same method and status.

use std::path::Path;
use std::time::Duration;

use trimtab_client::Client;
use trimtab_proto::v1::{AlarmKind, DescribeResponse};
use trimtab_tests::eventually::wait_until;
use trimtab_tests::releases::{Answer, Fault};

use crate::callers::{Edge, Kind};
use crate::installs::Installs;
use crate::scripted::{self, Caller};
use crate::stage::Stage;
use crate::table::{self, Cell};

/// A call is cancelled long before the usual time is over.
const USUAL: Answer = Answer {
    status: 200,
    latency: Duration::from_millis(700),
    bytes: 10,
    fault: None,
};
const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(60);

const PATH: &str = "/v1//4711/a.b/x1y2z3/more?q=1";
const METHOD: &str = "GET /v1/*/a.b/*";

const KINDS: [Kind; 2] = [Kind::Crate, Kind::Envoy];

/// What happens, the status and the fault of the response, and the reported status.
const CALLS: [(&str, u16, Option<Fault>, &str); 8] = [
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

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let stage = Stage::single(directory);
    let runtime = &stage.console.runtime;
    let _here = runtime.enter();
    let client = Client::new(&stage.registry.endpoints()).expect("a client");
    let _instances = KINDS.map(|kind| {
        ["v1", "v2"]
            .map(|group| runtime.block_on(scripted::instance(&client, service(kind), group)))
    });
    let edge = Edge::start_with(&stage.ground(installs), "edge", &["--static-listener"]);
    let callers = [None, Some(&edge)].map(|edge| Caller::new(&client, edge));
    let send = |kind, path, answer, patience, count| {
        let caller = &callers[usize::from(kind == Kind::Envoy)];
        for _ in 0..count {
            runtime.spawn(
                caller
                    .clone()
                    .send(caller.request(service(kind), path, [answer; 2]), patience),
            );
        }
    };
    // A scanner comes first. The real method must still get a name.
    let envoy = &callers[1];
    let visit = |path: &str, status, content_type| {
        let answer = Answer {
            status,
            latency: Duration::ZERO,
            ..USUAL
        };
        let request = envoy
            .request(service(Kind::Envoy), path, [answer; 2])
            .header("content-type", content_type);
        runtime.block_on(envoy.clone().send(request, LONG));
    };
    for index in 0..400 {
        visit(
            &format!("/a{}/b{}", index / 40, index / 2 % 20),
            404,
            "text/plain",
        );
    }
    visit("/", 200, "application/grpc");
    let group = until(&stage, Kind::Envoy, |status| {
        status
            .group("v1")
            .filter(|group| group.statuses.iter().any(|entry| entry.status != "404"))
            .cloned()
    });
    assert_eq!(group.errors, 0, "a gRPC request for a page is no failure");
    until(&stage, Kind::Envoy, |status| {
        status
            .group("v1")
            .filter(|group| group.calls == 0)
            .map(drop)
    });

    table::row("report of a success", &KINDS, |&kind| {
        send(kind, PATH, USUAL, LONG, 20);
        let group = until(&stage, kind, |status| {
            status
                .group("v1")
                .filter(|group| group.calls == 20 && group.latency_p50.is_some())
                .cloned()
        });
        Cell::judged(
            "with its latency".to_owned(),
            group.statuses.is_empty() && group.latency_p50() > Some(USUAL.latency / 2),
        )
    });
    for (what, status, fault, expected) in CALLS {
        table::row(&format!("report of {what}"), &KINDS, |&kind| {
            if (kind, fault) == (Kind::Crate, Some(Fault::GrpcWeb)) {
                return Cell::cannot("reads only headers");
            }
            let answer = Answer {
                status,
                fault,
                latency: Duration::ZERO,
                ..USUAL
            };
            send(
                kind,
                PATH,
                answer,
                if expected == "cancelled" { SHORT } else { LONG },
                1,
            );
            let entry = until(&stage, kind, |status| {
                status
                    .group("v1")?
                    .statuses
                    .iter()
                    .find(|entry| expected.starts_with(&entry.status))
                    .cloned()
            });
            let text = entry.status + if entry.is_failure { ", failed" } else { "" };
            Cell::judged(
                text.clone(),
                (&*text, &*entry.method, entry.calls) == (expected, METHOD, 1),
            )
        });
    }
    table::row(
        "a rule sends calls to a release that fails: it raises an alarm",
        &KINDS,
        |&kind| {
            stage.registry.print(&[
                "rules",
                service(kind),
                "--to",
                "v2",
                "--path-prefix",
                "/api/",
                "--wait",
            ]);
            send(
                kind,
                "/api/cart",
                Answer {
                    status: 500,
                    ..USUAL
                },
                LONG,
                30,
            );
            until(&stage, kind, |status| {
                let mut alarms = status.alarms.iter();
                alarms
                    .any(|alarm| {
                        matches!(alarm.kind(), AlarmKind::ReleaseFails | AlarmKind::CallsFail)
                    })
                    .then_some(())
            });
            let screen = stage.registry.print(&["status", service(kind)]);
            Cell::judged("yes".to_owned(), screen.contains("GET /api/cart"))
        },
    );
}

fn service(kind: Kind) -> &'static str {
    if kind == Kind::Envoy {
        "by-envoy"
    } else {
        "by-crate"
    }
}

fn until<T>(stage: &Stage, kind: Kind, find: impl Fn(&DescribeResponse) -> Option<T>) -> T {
    let console = &stage.console;
    wait_until(&format!("the report of {kind}"), || {
        find(
            &console
                .runtime
                .block_on(console.operator.describe(service(kind)))
                .ok()?,
        )
    })
}
