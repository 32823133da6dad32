//! Tests the xDS, DNS and metrics ports, and `trimtab xds bootstrap`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use hickory_server::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::rdata::TXT;
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use trimtab_proto::xds::discovery::v3::DiscoveryRequest;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};
use trimtab_tests::harness::Harness;
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, start_registry, trimtab};

/// Starts a replica that serves xDS, DNS and HTTP.
fn start_with_all_ports() -> Registry {
    let harness = Harness::replicas(1).ports(&["xds", "dns", "http"]);
    harness.spawn(TRIMTAB)
}

/// The method that xDS clients call first.
const STREAM: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";

fn question(name: &str, record_type: RecordType) -> Vec<u8> {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message.to_vec().unwrap()
}

/// Sends a DNS query over UDP, retrying every 2 seconds until there's a response.
pub(crate) fn dns_query(dns: &str, name: &str, record_type: RecordType) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let timeout = Duration::from_secs(2);
    socket.set_read_timeout(Some(timeout)).unwrap();
    let mut buffer = [0; 1_500];
    for _ in 0..WAIT_TIMEOUT.as_secs() / timeout.as_secs() {
        socket.send_to(&question(name, record_type), dns).unwrap();
        if let Ok(length) = socket.recv(&mut buffer) {
            return Message::from_vec(&buffer[..length]).unwrap();
        }
    }
    panic!("DNS query for {name} timed out");
}

pub(crate) fn dns_query_tcp(dns: &str, name: &str, record_type: RecordType) -> Message {
    let mut stream = TcpStream::connect(dns).unwrap();
    dns_query_on(&mut stream, name, record_type).unwrap()
}

/// Sends a DNS query over TCP. Fails if the replica closes the connection.
fn dns_query_on(
    stream: &mut TcpStream,
    name: &str,
    record_type: RecordType,
) -> io::Result<Message> {
    let question = question(name, record_type);
    let length = u16::try_from(question.len()).unwrap();
    stream.write_all(&[&length.to_be_bytes(), question.as_slice()].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    Ok(Message::from_vec(&response).unwrap())
}

pub(crate) fn ports(message: &Message) -> Vec<u16> {
    let port = |data: &RData| match data {
        RData::SRV(srv) => Some(srv.port),
        _ => None,
    };
    let records = message.answers.iter();
    records.filter_map(|record| port(&record.data)).collect()
}

#[test]
fn switch_updates_dns_and_waits_for_cached_responses() {
    let registry = start_with_all_ports();
    let _old = registry.register("catalog", "v41", "a", "127.0.0.1:9041");
    let _new = registry.register("catalog", "v42", "b", "127.0.0.1:9042");
    let dns = registry.port(1, "dns");
    let replica = &registry.json(&["cluster", "status"])["replicas"][0];
    assert_eq!(replica["dns_address"], dns);

    let reported = dns_query(dns, "CATALOG.trimtab.", RecordType::A);
    assert_eq!(reported.metadata.response_code, ResponseCode::NoError);
    assert!(reported.metadata.authoritative);
    assert_eq!(reported.answers[0].data.to_string(), "127.0.0.1");
    assert_eq!(
        reported.answers[0].name.to_string(),
        "CATALOG.trimtab.",
        "the response should preserve the query's case"
    );
    assert_eq!(
        ports(&dns_query(dns, "catalog.trimtab.", RecordType::SRV)),
        [9041]
    );
    let unknown = dns_query(dns, "cart.trimtab.", RecordType::A).metadata;
    assert_eq!(unknown.response_code, ResponseCode::NXDomain);
    let elsewhere = dns_query(dns, "example.com.", RecordType::A).metadata;
    assert_eq!(elsewhere.response_code, ResponseCode::Refused);

    // A DNS client may cache the earlier response for 5 seconds.
    let switch = ["switch", "catalog", "v42", "--min-ready", "1"];
    let early = registry.run(&[&switch[..], &["--wait", "--timeout", "2s"]].concat());
    assert_eq!(early.code, Some(4), "{}", early.stderr);
    assert!(
        early
            .stderr
            .contains("callers that poll or cache may take up to 10"),
        "{}",
        early.stderr
    );
    let status = registry.json(&["status", "catalog"]);
    let caller = &status["third_party_callers"][0];
    assert_eq!(caller["kind"], "DNS");
    assert!(caller["revision"].as_u64() < status["route_revision"].as_u64());

    // New queries see the new route immediately.
    let reported = dns_query_tcp(dns, "catalog.trimtab.", RecordType::SRV);
    assert_eq!(ports(&reported), [9042]);
    registry.until(&["status", "catalog"], |status| {
        status["callers_confirmed"] == status["callers"]
    });
}

#[test]
fn connection_above_the_limit_replaces_the_oldest_one() {
    let registry = start_with_all_ports();
    let dns = registry.port(1, "dns");
    let dns_query =
        |stream: &mut TcpStream| dns_query_on(stream, "catalog.trimtab.", RecordType::A);
    let mut open: Vec<TcpStream> = (0..64).map(|_| connect(dns)).collect();
    for stream in &mut open {
        dns_query(stream).unwrap();
    }
    dns_query(&mut connect(dns)).unwrap();
    dns_query(&mut open[0]).unwrap_err();
    dns_query(&mut open[1]).unwrap();

    let _idle: Vec<TcpStream> = (0..40).map(|_| connect(registry.port(1, "http"))).collect();
    assert!(metrics(&registry).contains("trimtab_is_leader 1"));
}

#[test]
fn dns_returns_a_record_for_ipv4_mapped_address() {
    let registry = start_with_all_ports();
    let _instance = registry.register("catalog", "v1", "a", "[::ffff:127.0.0.1]:9041");
    let dns = registry.port(1, "dns");
    let reported = dns_query(dns, "catalog.trimtab.", RecordType::A);
    assert_eq!(reported.answers[0].data.to_string(), "127.0.0.1");
    let reported = dns_query(dns, "catalog.trimtab.", RecordType::AAAA);
    assert!(reported.answers.is_empty(), "{reported}");
    let reported = dns_query(dns, "catalog.trimtab.", RecordType::SRV);
    assert_eq!(ports(&reported), [9041]);
    assert_eq!(reported.additionals[0].data.to_string(), "127.0.0.1");
}

#[test]
fn dns_falls_back_to_dark_group() {
    let registry = start_with_all_ports();
    let old = registry.register("catalog", "v1", "a", "127.0.0.1:9041");
    let _new = registry.register("catalog", "v2", "b", "127.0.0.1:9042");
    assert_eq!(old.terminate(), Some(0));
    let reported = dns_query(registry.port(1, "dns"), "catalog.trimtab.", RecordType::SRV);
    assert_eq!(ports(&reported), [9042]);

    let status = registry.run(&["status", "catalog"]).stdout;
    for line in [
        "alarm: no ready instances in v1: all catalog traffic is going to v2",
        "To make this permanent: trimtab switch catalog v2",
    ] {
        assert!(status.contains(line), "{status}");
    }
    registry.json(&["switch", "catalog", "v2"]);
    let status = registry.run(&["status", "catalog"]).stdout;
    assert!(!status.contains("alarm:"), "{status}");
}

const METRICS: &str = "GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";

pub(crate) fn metrics(registry: &Registry) -> String {
    let mut stream = TcpStream::connect(registry.port(1, "http")).unwrap();
    stream.write_all(METRICS.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response
}

#[test]
fn older_stopped_releases_are_hidden_from_status_and_metrics() {
    let registry = start_with_all_ports();
    let mut serving = registry.register("catalog", "v1", "v1", "127.0.0.1:9041");
    for (group, port) in ["v2", "v3", "v4", "v5"].into_iter().zip(9042..) {
        let next = registry.register("catalog", group, group, &format!("127.0.0.1:{port}"));
        registry.json(&["switch", "catalog", group]);
        assert_eq!(std::mem::replace(&mut serving, next).terminate(), Some(0));
    }

    wait_until("metrics for every group except v1", || {
        let text = metrics(&registry);
        let has_series = |group: &str| text.contains(&format!("group=\"{group}\""));
        (!has_series("v1") && has_series("v2") && has_series("v5")).then_some(())
    });

    let status = registry.stdout(&["status", "catalog"]);
    assert!(
        !status.contains("\nv1 ") && status.contains("\nv2 "),
        "{status}"
    );
    let all = registry.stdout(&["status", "catalog", "--all"]);
    assert!(all.contains("\nv1 "), "{all}");
}

const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Returns the HTTP/2 preface and frames that an xDS client sends to subscribe to `catalog`.
fn subscription() -> Vec<u8> {
    let header = |name: &str, value: &str| {
        let lengths = [name, value].map(|text| u8::try_from(text.len()).unwrap());
        let (name, value) = (name.as_bytes(), value.as_bytes());
        [&[0, lengths[0]], name, &[lengths[1]], value].concat()
    };
    let headers = [
        header(":method", "POST"),
        header(":scheme", "http"),
        header(":path", STREAM),
        header(":authority", "127.0.0.1:1,127.0.0.1:2"),
        header("content-type", "application/grpc"),
        header("te", "trailers"),
    ];
    let request = DiscoveryRequest {
        resource_names: vec!["catalog".to_owned()],
        type_url: "type.googleapis.com/envoy.config.listener.v3.Listener".to_owned(),
        ..DiscoveryRequest::default()
    };
    let request = request.encode_to_vec();
    let length = u8::try_from(request.len()).unwrap();
    let message = [&[0, 0, 0, 0, length], request.as_slice()].concat();
    [
        HTTP2.to_vec(),
        frame(4, 0, 0, &[]),
        frame(1, 4, 1, &headers.concat()),
        frame(0, 0, 1, &message),
    ]
    .concat()
}

/// Sends `opening` to the xDS port. Returns whether the response contains `catalog`.
fn gets_response(registry: &Registry, opening: &[u8]) -> bool {
    let mut stream = TcpStream::connect(registry.port(1, "xds")).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(opening).unwrap();
    let (mut reported, mut buffer) = (Vec::new(), [0; 4_096]);
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        reported.extend_from_slice(&buffer[..length]);
        if reported.windows(7).any(|window| window == b"catalog") {
            return true;
        }
    }
    false
}

#[test]
fn large_dns_query_is_not_decoded() {
    let registry = start_with_all_ports();
    let mut query = Message::from_vec(&question("catalog.trimtab.", RecordType::A)).unwrap();
    let padding = RData::TXT(TXT::try_new(std::iter::repeat_n(vec![0_u8; 250], 6)).unwrap());
    query.add_additional(Record::from_rdata(Name::root(), 0, padding));
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let query = query.to_vec().unwrap();
    socket.send_to(&query, registry.port(1, "dns")).unwrap();
    let mut buffer = [0; 1_500];
    let length = socket.recv(&mut buffer).unwrap();
    let response = Message::from_vec(&buffer[..length]).unwrap();
    assert_eq!(response.metadata.response_code, ResponseCode::FormErr);
}

#[test]
fn all_ports_survive_corrupt_input() {
    let registry = start_with_all_ports();
    let _instance = registry.register("catalog", "v41", "a", "127.0.0.1:9041");
    let query = question("catalog.trimtab.", RecordType::SRV);
    let length = u16::try_from(query.len()).unwrap().to_be_bytes();
    let over_tcp = [&length, query.as_slice()].concat();
    let subscription = subscription();
    assert!(gets_response(&registry, &subscription));

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut rng = SmallRng::seed_from_u64(6);
    for _ in 0..500 {
        let mut damaged = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            for _ in 0..rng.random_range(1..5) {
                let at = rng.random_range(0..bytes.len());
                bytes[at] = rng.random();
            }
            bytes.truncate(rng.random_range(1..=bytes.len()));
            bytes
        };
        let dns = registry.port(1, "dns");
        socket.send_to(&damaged(&query), dns).unwrap();
        for (port, bytes) in [
            ("dns", damaged(&over_tcp)),
            ("xds", damaged(&subscription)),
            ("http", damaged(METRICS.as_bytes())),
        ] {
            let mut stream = TcpStream::connect(registry.port(1, port)).unwrap();
            // The server may have closed the connection after the first bytes.
            let _ = stream.write_all(&bytes);
        }
    }
    assert!(gets_response(&registry, &subscription));
    assert!(metrics(&registry).contains("trimtab_is_leader 1"));
    let reported = dns_query(registry.port(1, "dns"), "catalog.trimtab.", RecordType::SRV);
    assert_eq!(ports(&reported), [9041]);
}

/// Connects with retries, because the xDS port may open shortly after the replica is ready.
fn connect(address: &str) -> TcpStream {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(error) => assert!(Instant::now() < deadline, "{address}: {error}"),
        }
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn idle_connection_is_closed_on_every_port() {
    let registry = start_with_all_ports();
    let [xds, dns, http] = ["xds", "dns", "http"].map(|name| registry.port(1, name));
    let partial: [(&str, &[u8]); 5] = [
        (&registry.address(1), b"PRI * HTTP/2.0"),
        (xds, b"PRI * HTTP/2.0"),
        (dns, &[0, 30, 1]),
        (http, b"GET /metrics HTTP/1.1\r\n"),
        (http, b"GET /other HTTP/1.0\r\n\r\n"),
    ];
    let mut hanging = Vec::new();
    for (port, beginning) in partial {
        for sent in [&[], beginning] {
            let mut stream = connect(port);
            stream.write_all(sent).unwrap();
            hanging.push((port, sent, stream));
        }
    }
    for (port, sent, mut stream) in hanging {
        stream.set_read_timeout(Some(WAIT_TIMEOUT / 2)).unwrap();
        let ended = stream.read_to_end(&mut Vec::new());
        let is_closed = match &ended {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        };
        assert!(is_closed, "{port} after {sent:?}: {ended:?}");
    }
}

#[test]
fn client_that_resets_its_requests_does_not_fill_the_log() {
    let mut registry = Harness::replicas(1).prepare(TRIMTAB);
    // Start the replica with only warnings and errors logged.
    registry.launch_with(1, trimtab(&[]), &[]).line();
    let before = registry.log(1);
    // HEADERS with `POST`, `http` and `/`, then RST_STREAM.
    let reset = |id| {
        [
            frame(1, 4, id, &[0x83, 0x86, 0x84]),
            frame(3, 0, id, &[0; 4]),
        ]
        .concat()
    };
    let requests = (1..200).step_by(2).flat_map(reset);
    let sent: Vec<u8> = HTTP2
        .iter()
        .copied()
        .chain(frame(4, 0, 0, &[]))
        .chain(requests)
        .collect();
    let mut stream = connect(&registry.endpoints());
    stream.write_all(&sent).unwrap();
    // Wait for the replica to close or reset the connection.
    let _ = stream.read_to_end(&mut Vec::new());
    assert_eq!(registry.log(1), before);
}

#[test]
fn replica_serves_prometheus_metrics() {
    let registry = start_with_all_ports();
    dns_query(registry.port(1, "dns"), "cart.trimtab.", RecordType::A);
    let response = metrics(&registry);
    for line in [
        "trimtab_is_leader 1",
        "trimtab_dns_responses_total{outcome=\"nxdomain\"} 1",
    ] {
        assert!(response.contains(line), "no {line} in {response}");
    }
}

#[test]
fn bootstrap_lists_xds_addresses() {
    let registry = start_registry();
    let none = registry.run(&["xds", "bootstrap"]);
    assert_eq!(none.code, Some(1));
    assert!(none.stderr.contains("--xds"), "{}", none.stderr);

    let named = [
        "xds",
        "bootstrap",
        "--servers",
        "127.0.0.1:7081,127.0.0.1:7082",
    ];
    let of = |more: &[&str]| -> Value { registry.run(&[&named, more].concat()).json() };
    let grpc = of(&["--node", "web-1", "--zone", "z1"]);
    let server = &grpc["xds_servers"][0];
    assert_eq!(server["server_uri"], "ipv4:127.0.0.1:7081,127.0.0.1:7082");
    assert_eq!(
        grpc["node"],
        json!({"id": "web-1", "locality": {"zone": "z1"}})
    );

    let edge = ["--for", "envoy", "--listen", "127.0.0.1:8080", "catalog"];
    let warns = |line: &[&str]| registry.run(line).stderr.contains("Go and Java");
    assert!(warns(&named));
    assert!(!warns(&[&named[..], &edge].concat()));
    assert!(!warns(&["xds", "bootstrap", "--servers", "registry:7080"]));
    let envoy = of(&edge);
    let expected =
        json!({"services": ["catalog"], "listen": "127.0.0.1:8080", "exports_requests": true});
    assert_eq!(envoy["node"]["metadata"]["trimtab"], expected);
    let registry_cluster = &envoy["static_resources"]["clusters"][0];
    let replicas = &registry_cluster["load_assignment"]["endpoints"][0]["lb_endpoints"];
    assert_eq!(replicas.as_array().unwrap().len(), 2);

    let wrong =
        registry.run(&[&named[..], &["--listen", "127.0.0.1:8080", "--output=json"]].concat());
    wrong.assert_error(2, "invalid_argument");

    for services in [&[][..], &["--gateway"], &["--gateway", "catalog", "cart"]] {
        let line = [&named[..], &edge[..4], services, &["--output=json"]].concat();
        registry.run(&line).assert_error(2, "invalid_argument");
    }
}
