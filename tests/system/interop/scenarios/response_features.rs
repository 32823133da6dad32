//! Tests that Envoy and the client crate report the same response features, without modifying any
//! responses.

use std::io::{BufRead as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use axum::body::Body;
use http::{Response, request};
use http_body_util::BodyExt as _;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use trimtab_client::{Client, Registration};
use trimtab_proto::v1::ResponseSamples;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};
use trimtab_tests::feature_vectors::{self, Case};
use trimtab_tests::process::{Process, command};

use crate::callers::reported::LoadReports;
use crate::callers::{Edge, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::scripted::Caller;

const SERVER: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/responses.js"
);

/// A client under test. Prefixing paths with its name keeps its methods separate in load reports.
struct Subject<'a> {
    name: &'static str,
    caller: Caller,
    runtime: &'a Runtime,
    reads_bodies: bool,
}

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let fixture = Fixture::single(directory);
    let (runtime, endpoints) = (&fixture.admin.runtime, fixture.registry.endpoints());
    let _guard = runtime.enter();
    let client = Client::new(&endpoints).expect("a client");
    let _instances = [("v1", "control"), ("v2", "canary")]
        .map(|(group, release)| instance(&fixture, installs, &client, group, release));
    let test_env = fixture.test_env(installs);
    let edge = Edge::start(&test_env, "edge");
    let without_bodies = Edge::start_with(&test_env, "no-bodies", &[SERVICE, "--no-bodies"]);
    let careful = Client::builder()
        .read_bodies(false)
        .endpoints(&endpoints)
        .build();
    let subjects = [
        ("crate", Caller::new(&client, None), true),
        ("envoy", Caller::new(&client, Some(&edge)), true),
        (
            "crate-no-bodies",
            Caller::new(&careful.expect("a client"), None),
            false,
        ),
        (
            "envoy-no-bodies",
            Caller::new(&client, Some(&without_bodies)),
            false,
        ),
    ];
    let subjects = subjects.map(|(name, caller, reads_bodies)| Subject {
        name,
        caller,
        runtime,
        reads_bodies,
    });
    for subject in &subjects {
        subject.send(subject.request("same"));
    }
    // Start a rollout that neither completes nor rolls back during the test.
    let plan = ["--steps=50%", "--bake=1h", "--report-only"];
    fixture
        .registry
        .stdout(&[&["rollout", "start", SERVICE, "v2"], &plan[..]].concat());

    let (cases, reported) = (
        feature_vectors::cases(),
        LoadReports::new(&fixture, SERVICE),
    );
    // Callers that don't read bodies only need one header case and one body case.
    let is_for = |subject: &Subject<'_>, case: &Case| {
        subject.reads_bodies || ["header", "empty-body"].contains(&&*case.name)
    };
    let mut open = Vec::from_iter(subjects.iter().flat_map(|subject| {
        cases
            .iter()
            .filter(move |case| is_for(subject, case))
            .map(move |case| (subject, case))
    }));
    // Callers sample about once a second, and need five control samples before comparing.
    while !open.is_empty() {
        let before = open.len();
        wait_until("a canary sample for another case", || {
            let samples = reported.group("v2").samples;
            open.retain(|(subject, case)| !subject.has_right_sample(case, &samples));
            open.iter()
                .for_each(|(subject, case)| subject.assert_unchanged(case));
            (open.len() < before).then_some(())
        });
    }
    let control = reported.group("v1").samples;
    let mut named = control.iter().filter(|sample| sample.method != "other");
    assert_eq!(
        named.find(|sample| !sample.missing_features.is_empty()),
        None
    );

    let memory = edge.memory_bytes();
    subjects[..2].iter().for_each(Subject::assert_streams_pass);
    assert!(edge.memory_bytes() < memory + 100_000_000);
    let mut socket = plain::get(
        edge.address(),
        SERVICE,
        &["connection: upgrade\r\nupgrade: websocket"],
    );
    socket
        .connection
        .get_mut()
        .write_all(b"ping\n")
        .expect("sent");
    let mut echo = String::new();
    socket.connection.read_line(&mut echo).expect("a line");
    assert_eq!((socket.status, &*echo), (101, "ping\n"));
}

fn instance(
    fixture: &Fixture,
    installs: &Installs,
    client: &Client,
    group: &str,
    release: &str,
) -> (Registration, Process) {
    let address = unused_address().to_string();
    let mut node = command(&installs.node);
    node.args([SERVER, release, &address]);
    let process = Process::start(release, node, fixture.test_env(installs).directory, |_| {});
    wait_until("the server to listen", || TcpStream::connect(&address).ok());
    let registration = client.register(SERVICE, group, address).start();
    (
        fixture
            .admin
            .runtime
            .block_on(registration)
            .expect("registered"),
        process,
    )
}

impl Subject<'_> {
    fn request(&self, name: &str) -> request::Builder {
        self.caller.get(SERVICE, &format!("/{}/{name}", self.name))
    }

    fn send(&self, request: request::Builder) -> Response<Body> {
        let response = timeout(WAIT_TIMEOUT, self.caller.clone().begin(request));
        self.runtime
            .block_on(response)
            .expect("headers in time")
            .expect("a response")
    }

    /// Returns whether a canary sample has been reported for `case`, panicking if it's incorrect.
    fn has_right_sample(&self, case: &Case, samples: &[ResponseSamples]) -> bool {
        let method = format!("GET /{}/{}", self.name, case.name);
        let Some(sample) = samples.iter().find(|sample| sample.method == method) else {
            return false;
        };
        assert_eq!(sample.is_compressed, case.name == "compressed", "{method}");
        let mut lost = case.lost.clone();
        lost.retain(|name| self.reads_bodies || name.starts_with("header"));
        let expected = (&lost, case.has_fields && self.reads_bodies);
        assert_eq!(
            (&sample.missing_features, sample.has_fields),
            expected,
            "{method}"
        );
        true
    }

    fn assert_unchanged(&self, case: &Case) {
        let (head, body) = self.send(self.request(&case.name)).into_parts();
        let sent = if head.headers["demo-release"] == "canary" {
            &case.canary
        } else {
            &case.control
        };
        let body = self.runtime.block_on(body.collect()).expect("a body");
        assert_eq!(body.to_bytes(), sent.body(), "{}", case.name);
        for (name, value) in &sent.headers {
            let mut values = head.headers.get_all(name).iter();
            assert!(values.any(|own| own == value), "{}: {name}", case.name);
        }
    }

    fn assert_streams_pass(&self) {
        // Envoy tracks a method from its second request and always samples its first success, so
        // prime each method with a rejected request.
        let sampled = |name| {
            self.send(self.request(name).header("refuse", "yes"));
            self.send(self.request(name)).into_body()
        };
        let next_bytes = |body: &mut Body| {
            let frame = self.runtime.block_on(timeout(WAIT_TIMEOUT, body.frame()));
            Some(
                frame
                    .expect("data in time")?
                    .expect("a frame")
                    .into_data()
                    .expect("data")
                    .len(),
            )
        };
        drop(sampled("headers"));
        for name in ["events", "stream"] {
            assert!(next_bytes(&mut sampled(name)) > Some(0), "{name}");
        }
        let mut huge = sampled("gigabyte");
        let parts = std::iter::from_fn(|| next_bytes(&mut huge));
        assert_eq!(parts.sum::<usize>(), 1_000_000_000);
    }
}
