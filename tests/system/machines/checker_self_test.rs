//! Tests the checker itself, which must accept a valid history and detect each injected violation.

use std::collections::BTreeMap;

use serde_json::json;
use trimtab_tests::history::{ObservedRoute, Operation, RouteRequest, RouteResponse, Routes};

use crate::actors::{SERVICE, route_text};
use crate::oracles::{History, violated_guarantees};
use crate::record::{Call, CallResponse, Event, ObservedView, ReplicaRead};

/// A guarantee's name and a mutation that violates it.
type Case = (&'static str, fn(&mut History));

/// A timestamp long after every other event, in microseconds.
const MUCH_LATER: u64 = 60_000_000;

const CASES: [Case; 13] = [
    ("route changes are linearizable", |history| {
        script(history).push(read(500, 3, "v1"))
    }),
    ("acknowledged changes are kept", |history| {
        history.routes[0]["after"] = after("v1")
    }),
    ("every request succeeds", |history| {
        caller(history).push(call(500, 10, Err("nobody".to_owned())));
    }),
    ("traffic keeps flowing", |history| {
        caller(history).push(call(MUCH_LATER, 10, response("v2", 10)))
    }),
    ("requests use the latest view", |history| {
        caller(history).push(call(260, 10, response("v1", 3)))
    }),
    ("caller revisions never decrease", |history| {
        caller(history).push(Event::Follows {
            at: 600,
            revision: 3,
        })
    }),
    ("no stale routing after an ack", |history| {
        caller(history).push(call(500, 3, response("v1", 3)));
    }),
    ("unweighted groups get no traffic", |history| {
        caller(history).push(call(500, 10, response("v1", 10)))
    }),
    ("replica revisions never decrease", |history| {
        history.reader.push(observed_view(600, 10, "v2", &["a"]))
    }),
    ("live instances are never removed", |history| {
        history.reader.push(observed_view(600, 12, "v2", &[]))
    }),
    ("dead instances are removed", |history| {
        history.reader.truncate(3)
    }),
    ("reads stay available", |history| {
        history.reader.push(replica_read(MUCH_LATER, 10))
    }),
    ("watches stay current", |history| history.reader.truncate(2)),
];

/// Runs the self-test, panicking if the checker misses a violation or rejects the valid history.
pub(crate) fn run() {
    assert_eq!(violated_guarantees(&valid_history()), [""; 0]);
    for (guarantee, break_it) in CASES {
        let mut history = valid_history();
        break_it(&mut history);
        let found = violated_guarantees(&history);
        assert!(
            found.contains(&guarantee),
            "the checks must report {guarantee:?}, but reported {found:?}"
        );
    }
    println!("the checks found all {} planted violations", CASES.len());
}

/// Returns a valid history in which traffic shifts from v1 to v2, a caller picks up the new route,
/// and instance b is killed.
fn valid_history() -> History {
    let mut history = History {
        started_at: 1,
        start: observed(3, "v1"),
        end: operation(read(1_000, 10, "v2")),
        steady: vec![1],
        responsive: Vec::new(),
        callers: BTreeMap::new(),
        scripts: BTreeMap::new(),
        reader: vec![
            replica_read(20, 3),
            observed_view(20, 3, "v1", &["a", "b"]),
            observed_view(210, 10, "v2", &["a", "b"]),
            observed_view(500, 11, "v2", &["a"]),
            replica_read(500, 11),
        ],
        routes: json!([
            { "revision": 10, "after": after("v2") },
            { "revision": 3, "after": after("v1") },
        ]),
        live_instances: vec!["a".to_owned()],
        killed: BTreeMap::from([("b".to_owned(), 220)]),
        removal_timeout: 1_000,
    };
    *caller(&mut history) = vec![
        Event::Follows { at: 5, revision: 3 },
        call(50, 3, response("v1", 3)),
        Event::Follows {
            at: 250,
            revision: 10,
        },
        call(400, 10, response("v2", 10)),
    ];
    let weights = BTreeMap::from([("v2".to_owned(), 10_000)]);
    let changed =
        RouteResponse::Changed(10, Routes::from([(SERVICE.to_owned(), observed(10, "v2"))]));
    *script(&mut history) = vec![
        read(10, 3, "v1"),
        Event::Requested(Operation {
            called: 100,
            started: 100,
            returned: Some(200),
            request: RouteRequest::Shift(vec![(SERVICE.to_owned(), Some(3), route_text(&weights))]),
            response: Some(changed),
        }),
        Event::Confirmed {
            at: 300,
            revision: 10,
        },
    ];
    history
}

fn caller(history: &mut History) -> &mut Vec<Event> {
    history.callers.entry("caller".to_owned()).or_default()
}

fn script(history: &mut History) -> &mut Vec<Event> {
    history.scripts.entry("script".to_owned()).or_default()
}

fn after(group: &str) -> serde_json::Value {
    json!({ "weights": { group: 10_000 } })
}

fn observed(revision: u64, group: &str) -> ObservedRoute {
    let route = route_text(&BTreeMap::from([(group.to_owned(), 10_000)]));
    ObservedRoute { revision, route }
}

fn read(called: u64, revision: u64, group: &str) -> Event {
    Event::Requested(Operation {
        called,
        started: called,
        returned: Some(called + 1),
        request: RouteRequest::Read(vec![SERVICE.to_owned()]),
        response: Some(RouteResponse::Read(Routes::from([(
            SERVICE.to_owned(),
            observed(revision, group),
        )]))),
    })
}

fn operation(event: Event) -> Operation {
    match event {
        Event::Requested(operation) => operation,
        other => panic!("{other:?} is not an operation"),
    }
}

fn call(started_at: u64, followed: u64, response: Result<CallResponse, String>) -> Event {
    Event::Call(Call {
        started_at,
        ended: started_at + 1,
        followed,
        response,
    })
}

fn response(group: &str, revision: u64) -> Result<CallResponse, String> {
    Ok(CallResponse {
        group: group.to_owned(),
        instance: "a".to_owned(),
        revision,
    })
}

fn observed_view(at: u64, revision: u64, group: &str, instances: &[&str]) -> Event {
    let instances = instances.iter();
    Event::ObservedView(ObservedView {
        at,
        replica: 1,
        revision,
        weights: BTreeMap::from([(group.to_owned(), 10_000)]),
        instances: instances
            .map(|id| ((*id).to_owned(), "ready".to_owned()))
            .collect(),
    })
}

fn replica_read(started_at: u64, revision: u64) -> Event {
    Event::ReplicaRead(ReplicaRead {
        started_at,
        ended: started_at + 1,
        replica: 1,
        response: Ok(revision),
    })
}
