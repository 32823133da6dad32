//! Tests DNS with HAProxy, Unbound and dig, using the configurations in `docs/guides/dns.md`.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::RecordType;
use tokio::runtime::Runtime;
use trimtab_client::{Client, Registration};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_at_most, wait_until};
use trimtab_tests::harness::Harness;
use trimtab_tests::process::{Process, user_command};
use trimtab_tests::registry::Registry;

use crate::other_protocols::{dns_query, dns_query_tcp, ports};
use crate::process::{TRIMTAB, read_all};

/// First port for v1's instances. Ports for v2 start at twice this value.
const FIRST_PORT: u16 = 10_000;

/// Returns the code block in `docs/guides/dns.md` that starts with `# {file}`.
fn documented(file: &str) -> String {
    let page = include_str!("../../../docs/guides/dns.md");
    let (_, rest) = page.split_once(&format!("# {file}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// A registry with the service `catalog` and its groups v1 and v2.
struct Catalog {
    _instances: Vec<Registration>,
    _runtime: Runtime,
    registry: Registry,
}

impl Catalog {
    fn start(v1: u16, v2: u16, v2_percent: u8) -> Self {
        let registry = Harness::replicas(1).ports(&["dns"]).spawn(TRIMTAB);
        let runtime = Runtime::new().unwrap();
        let instances = runtime.block_on(async {
            let client = Client::new(&registry.endpoints()).unwrap();
            let mut instances = Vec::new();
            for (group, first, count) in [("v1", FIRST_PORT, v1), ("v2", 2 * FIRST_PORT, v2)] {
                for port in first..first + count {
                    let instance = client.register("catalog", group, format!("127.0.0.1:{port}"));
                    instances.push(instance.start().await.unwrap());
                }
            }
            instances
        });
        let share = format!("{v2_percent}%");
        registry.json(&["canary", "catalog", "v2", "--share", &share, "--force"]);
        Self {
            _instances: instances,
            _runtime: runtime,
            registry,
        }
    }

    fn dns(&self) -> &str {
        self.registry.port(1, "dns")
    }
}

struct Haproxy {
    _process: Process,
    socket: String,
}

impl Haproxy {
    fn start(catalog: &Catalog, payload: u16) -> Self {
        let [file, socket] =
            ["cfg", "sock"].map(|end| catalog.registry.temp_path(&format!("{payload}.{end}")));
        let documented = documented("haproxy.cfg")
            .replace("10.0.0.1:7053", catalog.dns())
            .replace("10.0.0.2:7053", catalog.dns())
            .replace("1232", &payload.to_string())
            // Disable health checks, because nothing listens on the instances' ports.
            .replace(" check", "");
        let global = format!(
            "global\n  maxconn 10\n  stats socket {socket}\n\
             defaults\n  timeout connect 5s\n  timeout client 5s\n  timeout server 5s\n"
        );
        let config = global + &documented;
        fs::write(&file, config.replace("resolve 1s", "resolve 100ms")).unwrap();
        let mut haproxy = user_command("haproxy", &["-q", "-db", "-f", &file]);
        haproxy.stderr(std::process::Stdio::null());
        Self {
            _process: Process::start_with_lines_and_stderr("haproxy", haproxy),
            socket,
        }
    }

    fn show(&self, what: &str) -> String {
        let Ok(mut socket) = UnixStream::connect(&self.socket) else {
            return String::new();
        };
        writeln!(socket, "show {what}").unwrap();
        read_all(socket)
    }

    /// Returns the weights of the running servers, by port.
    fn weights(&self) -> BTreeMap<u16, u32> {
        let state = self.show("servers state catalog");
        let servers = state.lines().filter_map(|line| {
            let fields: Vec<&str> = line.split(' ').collect();
            let (is_running, weight, port) = (*fields.get(5)? == "2", fields[7], fields[18]);
            is_running.then(|| (port.parse().unwrap(), weight.parse().unwrap()))
        });
        servers.collect()
    }

    /// Returns the number of DNS queries that HAProxy has sent to its first name server.
    fn queries(&self) -> u32 {
        let counters = self.show("resolvers");
        let mut lines = counters.lines();
        let sent = lines.find_map(|line| line.trim().strip_prefix("sent:"));
        sent.unwrap().trim().parse().unwrap()
    }
}

fn v2_share(weights: &BTreeMap<u16, u32>) -> f64 {
    let v2: u32 = weights.range(2 * FIRST_PORT..).map(|(_, own)| own).sum();
    100.0 * f64::from(v2) / f64::from(weights.values().sum::<u32>())
}

#[test]
fn haproxy_follows_weights_with_stable_server_set() {
    for (v1, v2, percent) in [(40, 2, 50), (100, 100, 1), (2, 20, 5)] {
        let catalog = Catalog::start(v1, v2, percent);
        for payload in [512, 1_232] {
            let haproxy = Haproxy::start(&catalog, payload);
            let mut weights = BTreeMap::new();
            let is_expected = wait_at_most(WAIT_TIMEOUT, || {
                weights = haproxy.weights();
                ((v2_share(&weights) - f64::from(percent)).abs() < 0.3).then_some(())
            });
            assert!(is_expected.is_some(), "{percent}%, {payload}: {weights:?}");
            let after_more_queries = || {
                let enough = haproxy.queries() + 3;
                wait_until("queries", || (haproxy.queries() >= enough).then_some(()));
                haproxy.weights()
            };
            assert_eq!(after_more_queries(), after_more_queries());
        }
    }
}

#[test]
fn srv_records_are_stable_and_tcp_returns_more() {
    let catalog = Catalog::start(100, 100, 50);
    let (dns, name) = (catalog.dns(), "catalog.trimtab.");
    let few = dns_query(dns, name, RecordType::SRV);
    let many = dns_query_tcp(dns, name, RecordType::SRV);
    assert!(few.metadata.truncation && !many.metadata.truncation);
    assert_eq!(dns_query(dns, name, RecordType::SRV).answers, few.answers);
    assert_eq!(
        dns_query_tcp(dns, name, RecordType::SRV).answers,
        many.answers
    );
    let (few, many) = (ports(&few), ports(&many));
    assert_eq!((few.len(), many.len()), (11, 128));
    assert!(few.iter().all(|port| many.contains(port)));
}

#[test]
fn unbound_resolves_a_service_with_a_replica_on_loopback() {
    let catalog = Catalog::start(40, 2, 50);
    let (file, address) = (catalog.registry.temp_path("unbound.conf"), unused_address());
    let replica = catalog.dns().replace(':', "@");
    let documented = documented("unbound.conf")
        .replace("10.0.0.1@7053", &replica)
        .replace("10.0.0.2@7053", &replica);
    let own = format!(
        "server:\n  interface: {}@{}\n  username: \"\"\n  chroot: \"\"\n  pidfile: \"\"\n  use-syslog: no\n",
        address.ip(),
        address.port()
    );
    fs::write(&file, own + &documented).unwrap();
    let _unbound =
        Process::start_with_lines("unbound", user_command("unbound", &["-d", "-c", &file]));
    wait_until("unbound listens", || {
        std::net::TcpStream::connect(address).ok()
    });
    let resolver = address.to_string();
    let response = dns_query(&resolver, "v2.catalog.trimtab.", RecordType::A);
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
    assert_eq!(response.answers[0].data.to_string(), "127.0.0.1");
    let response = dns_query_tcp(&resolver, "_http._tcp.catalog.trimtab.", RecordType::SRV);
    assert_eq!(ports(&response).len(), 42);
}

/// Like other resolvers, dig ignores responses that don't come from the address it queried.
#[test]
fn wildcard_listener_responds_from_queried_address() {
    let namespace = [
        "--map-root-user",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
    ];
    let script = r#"
        ip link set lo up
        "$0" serve --data-dir "$1" --dns "$2:53" --insecure | {
            read -r ready
            dig -b 127.0.0.1 @127.0.0.2 +tries=3 +time=3 trimtab SOA | grep -E 'status:|no servers'
        }"#;
    for all in ["0.0.0.0", "[::]"] {
        let directory = tempfile::tempdir().unwrap();
        let mut unshare = user_command("unshare", &namespace);
        unshare.args(["sh", "-c", script, TRIMTAB]);
        unshare.arg(directory.path()).arg(all);
        let line = Process::start_with_lines("unshare", unshare).line();
        assert!(line.contains("status:"), "{all}: {line}");
    }
}
