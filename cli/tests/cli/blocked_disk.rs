//! Tests replicas whose disk I/O is blocked with `fsfreeze`. Requires root and loop devices.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::RecordType;
use serde_json::Value;
use tokio::runtime::Runtime;
use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::eventually::{wait_at_most, wait_until};
use trimtab_tests::harness::Harness;
use trimtab_tests::instance::Instance;
use trimtab_tests::process::{Process, Signal, user_command};
use trimtab_tests::proxy::Proxy;
use trimtab_tests::registry::Registry;
use trimtab_tests::traffic::Traffic;

use crate::other_protocols::dns_query;
use crate::process::{TRIMTAB, start};
use crate::statefulset::probe;

/// Lease TTL for all instances in these tests.
const TTL: &str = "5s";
const LONGER_THAN_TTL: Duration = Duration::from_secs(8);

/// A mounted file system, managed by a shell process.
///
/// The shell thaws and unmounts the volume when its stdin closes, even if the test is killed.
struct Volume(Process);

impl Volume {
    fn mount(path: &Path) -> Volume {
        let image = path.with_extension("image");
        File::create(&image).unwrap().set_len(256 << 20).unwrap();
        fs::create_dir(path).unwrap();
        let script = r#"
            trap '' INT TERM PIPE
            mkfs.ext4 -q "$0" && mount -o loop "$0" "$1" && echo done || exit
            while read -r flag; do fsfreeze "$flag" "$1" && echo done; done
            fsfreeze --unfreeze "$1" 2> /dev/null; umount --lazy "$1""#;
        let mut shell = user_command("sh", &["-c", script]);
        shell.arg(image).arg(path);
        let shell = Process::start_with_lines("mount", shell);
        shell.line();
        Volume(shell)
    }

    fn fsfreeze(&self, flag: &str) {
        self.0.send_line(flag);
        self.0.line();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.0.close_stdin();
        self.0.wait();
    }
}

struct Replica {
    volume: Volume,
    xds: SocketAddr,
    dns: SocketAddr,
    http: SocketAddr,
}

impl Replica {
    fn start(registry: &mut Registry, id: u64) -> Replica {
        let volume = Volume::mount(&registry.data_dir(id));
        registry.launch(id);
        let port = |name| registry.port(id, name).parse().unwrap();
        let [xds, dns, http] = ["xds", "dns", "http"].map(port);
        Replica {
            volume,
            xds,
            dns,
            http,
        }
    }

    /// Returns whether the xDS, DNS and readiness probes succeed, in that order.
    fn serves(&self) -> [bool; 3] {
        let response = dns_query(&self.dns.to_string(), "catalog.trimtab.", RecordType::A);
        [
            TcpStream::connect(self.xds).is_ok(),
            response.metadata.response_code == ResponseCode::NoError,
            probe(self.http, "/readyz") == Some(200),
        ]
    }

    fn wait_until_serving(&self, serves: bool) {
        let what = format!("xDS, DNS and readiness to be {serves}");
        wait_until(&what, || (self.serves() == [serves; 3]).then_some(()));
    }
}

/// Starts three replicas, each on its own volume.
///
/// Drop the [`Replica`]s before the registry, because a process blocked on a frozen volume can't be
/// killed.
fn start_replicas() -> (Registry, [Replica; 3]) {
    let harness = Harness::replicas(3).default_election_timeout();
    let mut registry = harness.ports(&["xds", "dns", "http"]).prepare(TRIMTAB);
    let replicas = [1, 2, 3].map(|id| Replica::start(&mut registry, id));
    registry.wait_until_ready(&[1, 2, 3]);
    (registry, replicas)
}

fn register(instance: &Instance, endpoint: &str) -> Process {
    let (group, address) = (&instance.group, instance.address());
    let line = format!(
        "register catalog {group} {address} --check=none --ttl {TTL} --endpoints {endpoint}"
    );
    let registered = start(&Vec::from_iter(line.split(' ')));
    registered.line();
    registered
}

/// Waits for `cluster status` to report a disk alarm for replica `id`.
fn wait_for_alarm(registry: &Registry, id: u64) {
    wait_until("the alarm replica_disk", || {
        let status = registry.run(&["cluster", "status", "--output", "json"]);
        let status: Value = serde_json::from_str(&status.stdout).ok()?;
        let mentions_replica =
            |alarm: &&Value| alarm["kind"] == "replica_disk" && alarm["replica_id"] == id;
        status["alarms"]
            .as_array()?
            .iter()
            .find(mentions_replica)
            .map(drop)
    });
}

fn assert_clients_fail_over(choose: fn(&Registry) -> u64) {
    let (registry, replicas) = start_replicas();
    let id = choose(&registry);
    let (blocked, others) = (&replicas[id as usize - 1], registry.others(&[id]));
    // All clients start on the replica that will block, which is the v1 instance's only endpoint.
    let balancer = Proxy::start(&[&registry.address(id)]);
    let [v1, v2] = ["v1", "v2"].map(|group| Instance::start(group, group));
    let _v1 = register(&v1, &registry.address(id));
    let _v2 = register(&v2, &balancer.address());
    let change = |command| {
        let done = registry.run_at(&others, &[command, "catalog", "v2", "--no-wait"]);
        assert_eq!(done.code, Some(0), "{}", done.stderr);
    };
    change("switch");
    let runtime = Runtime::new().unwrap();
    let _within = runtime.enter();
    let client = Client::new(&balancer.address()).unwrap();
    let catalog = runtime.block_on(async { client.service("catalog").connect().await.unwrap() });
    let traffic = Traffic::start(&CatalogClient::new(catalog), 1);
    runtime.block_on(traffic.wait_for_group("v2"));
    balancer.set_targets(&Vec::from_iter(registry.endpoints().split(',')));

    blocked.volume.fsfreeze("--freeze");
    change("rollback");
    runtime.block_on(traffic.wait_for_group("v1"));
    runtime.block_on(traffic.stop_and_assert_no_failures());
    blocked.wait_until_serving(false);
    wait_for_alarm(&registry, id);
    let removal = wait_at_most(LONGER_THAN_TTL, || {
        let view = registry.run_at(&others, &["resolve", "catalog", "--output", "json"]);
        Some(view.json()).filter(|view| view["instances"][1].is_null())
    });
    assert_eq!(removal, None);

    blocked.volume.fsfreeze("--unfreeze");
    blocked.wait_until_serving(true);
}

#[test]
fn clients_fail_over_from_leader_with_blocked_disk() {
    assert_clients_fail_over(Registry::leader);
}

#[test]
fn clients_fail_over_from_follower_with_blocked_disk() {
    assert_clients_fail_over(|registry| registry.others(&[registry.leader()])[0]);
}

#[test]
fn replica_with_blocked_disk_serves_as_last_resort() {
    let (mut registry, replicas) = start_replicas();
    let id = registry.leader();
    let blocked = &replicas[id as usize - 1];
    let instance = Instance::start("v1", "a");
    let _registered = register(&instance, &registry.address(id));
    blocked.volume.fsfreeze("--freeze");
    registry.run_at(
        &registry.others(&[id]),
        &["switch", "catalog", "v1", "--no-wait"],
    );
    blocked.wait_until_serving(false);

    registry.kill(registry.others(&[id])[0]);
    blocked.wait_until_serving(true);
    let rejection = wait_at_most(LONGER_THAN_TTL, || {
        Some(blocked.serves()).filter(|serves| *serves != [true; 3])
    });
    assert_eq!(rejection, None);
    let view = registry.run_at(&[id], &["resolve", "catalog", "--output", "json"]);
    assert_eq!(view.json()["instances"][0]["group"], "v1");
    // Listing services must not depend on the Raft thread, which is blocked on disk I/O.
    let services = registry.run_at(&[id], &["services"]);
    assert!(services.stdout.contains("catalog"), "{}", services.stderr);
}

#[test]
fn shutdown_logs_that_it_is_waiting_for_a_blocked_disk() {
    let (mut registry, replicas) = start_replicas();
    let volume = &replicas[0].volume;
    volume.fsfreeze("--freeze");

    registry.process(1).signal(Signal::TERM);
    wait_until("a warning about the disk", || {
        let log = registry.log(1);
        log.contains("still waiting for disk I/O").then_some(())
    });

    volume.fsfreeze("--unfreeze");
    assert_eq!(registry.wait(1).code(), Some(0));
}
