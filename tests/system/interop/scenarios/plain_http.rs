//! Tests that Envoy proxies ordinary HTTP traffic transparently.

use std::collections::BTreeSet;
use std::io::{BufRead, Write};
use std::path::Path;

use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, command};

use crate::TRIMTAB;
use crate::callers::plain::{self, Response};
use crate::callers::{Edge, Kind};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::table::{self, Cell};

const WEB: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/web.js"
);
const WEBSOCKET: &str = "connection: upgrade\r\nupgrade: websocket";

/// An instance that supports a single HTTP version.
struct Web {
    address: String,
    _processes: [Process; 2],
}

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let fixture = Fixture::single(directory);
    let old = Web::start(&fixture, installs, "v1", "http1");
    let _mixed = ["http1", "http2"].map(|protocol| Web::start(&fixture, installs, "v2", protocol));
    let flags = [SERVICE, "--group-names"];
    let edge = Edge::start_with(&fixture.test_env(installs), "edge", &flags);
    let edge = edge.address();

    let requests = requests();
    let differs = |request: &&String| summary(edge, request) != summary(&old.address, request);
    let different: Vec<_> = requests.iter().filter(differs).collect();
    for request in &different {
        println!(
            "{request:.200}\nthrough Envoy: {:?}",
            summary(edge, request)
        );
    }
    let (same, all) = (requests.len() - different.len(), requests.len());
    row(
        "HTTP/1 edge cases proxied transparently",
        &format!("{same} of {all}"),
        same == all,
    );

    // Open streams by weight and by group name, because they use different Envoy clusters.
    let mut sockets = [SERVICE, "v1.catalog"].map(|host| plain::get(edge, host, &[WEBSOCKET]));
    let mut events = plain::send(edge, "GET /events HTTP/1.1\r\nhost: catalog\r\n\r\n");
    fixture.admin.switch("v2");
    let in_flight = || Some(fixture.admin.status()?.group("v1")?.in_flight);

    let mut node = command(&installs.node);
    let printed = node.args([WEB, "call", edge, "40"]).output().expect("node");
    let printed = String::from_utf8_lossy(&printed.stdout);
    let responses: BTreeSet<&str> = printed.lines().collect();
    let answered = printed.lines().filter(|line| line.starts_with("200"));
    row(
        "HTTP/2 requests served by a mix of HTTP/1.1 and HTTP/2 instances",
        &format!("{} of 40", answered.count()),
        responses == BTreeSet::from(["200 v2-http1", "200 v2-http2"]),
    );
    for _ in 0..20 {
        assert_eq!(plain::get(edge, SERVICE, &[]).status, 200);
    }

    wait_until("three in-flight requests", || {
        (in_flight()? == 3).then_some(())
    });
    for socket in &mut sockets {
        assert_eq!(socket.status, 101);
        socket
            .connection
            .get_mut()
            .write_all(b"ping\n")
            .expect("sent");
        assert_eq!(line(socket), "ping\n");
    }
    assert!((0..3).any(|_| line(&mut events).starts_with("data:")));
    drop((sockets, events));
    wait_until("no in-flight requests", || {
        (in_flight()? == 0).then_some(())
    });
    row(
        "WebSockets and event streams survive a switch and count as in flight",
        "yes",
        true,
    );
}

fn row(what: &str, text: &str, passed: bool) {
    table::row(what, &[Kind::Envoy], |_| Cell::new(text.to_owned(), passed));
}

/// Returns requests that Envoy would reject or modify with its default settings.
fn requests() -> Vec<String> {
    let with = |start: &str, rest: &str| format!("{start}\r\nhost: catalog\r\n{rest}\r\n\r\n");
    let get = |headers: &str| with("GET / HTTP/1.1", headers);
    let post = |rest: &str| with("POST / HTTP/1.1", rest);
    let many: Vec<String> = (0..300).map(|index| format!("x-echo-{index}: 1")).collect();
    vec![
        get(WEBSOCKET),
        get("connection: upgrade\r\nupgrade: TLS/1.2"),
        get("connection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: AAMAAABk"),
        with("GET / HTTP/1.0", "connection: close"),
        "GET / HTTP/1.0\r\n\r\n".to_owned(),
        get(&many.join("\r\n")),
        get(&format!("x-echo: {}", "x".repeat(100_000))),
        get("x-echo_underscore: 1"),
        with("PROPFIND //a/../b%2Fc HTTP/1.1", "depth: 1"),
        post("expect: 100-continue\r\ncontent-length: 5"),
        post("transfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\nx-echo: trailer"),
    ]
}

/// Sends a request and returns the status and the lengths of the headers the instance echoed.
fn summary(address: &str, request: &str) -> (u16, [Option<usize>; 4]) {
    let response = plain::send(address, request);
    let names = ["seen-path", "x-echo", "x-echo-299", "x-echo_underscore"];
    let lengths = names.map(|name| response.header(name).map(str::len));
    (response.status, lengths)
}

fn line(response: &mut Response) -> String {
    let mut line = String::new();
    response.connection.read_line(&mut line).expect("a line");
    line
}

impl Web {
    fn start(fixture: &Fixture, installs: &Installs, group: &str, protocol: &str) -> Web {
        let (id, address) = (format!("{group}-{protocol}"), unused_address().to_string());
        let mut node = command(&installs.node);
        node.args([WEB, protocol, &address, &id]);
        let server = Process::start_with_lines(&id, node);
        server.line();
        let mut register = command(TRIMTAB);
        register.args([
            "register",
            SERVICE,
            group,
            &address,
            "--check=none",
            "--id",
            &id,
        ]);
        register.args(["--protocol", protocol]);
        register.args(["--endpoints", &fixture.registry.endpoints()]);
        let directory = fixture.test_env(installs).directory;
        let registration = Process::start(&id, register, directory, |_| {});
        wait_until(&format!("{id} to register"), || {
            let mut instances = fixture.admin.status()?.instances.into_iter();
            instances.find(|detail| detail.instance().id == id)
        });
        Web {
            address,
            _processes: [server, registration],
        }
    }
}
