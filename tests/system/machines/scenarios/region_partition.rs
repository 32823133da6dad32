//! Partitions two mutually linked regions for a minute. Both must still be able to deploy and roll
//! back, and failover must recover automatically afterward.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::{CommandOutput, Process, clear_trimtab_env};
use trimtab_tests::registry::Registry;

use crate::network::Network;
use crate::replicas::{PORT, TRIMTAB};

const PARTITION_DURATION: Duration = Duration::from_secs(60);

/// A region whose registry and other processes all run on one host.
struct Region<'a> {
    name: &'static str,
    network: &'a Network,
    registry: Registry,
}

pub(crate) fn run(_: &Path) -> String {
    let network = Network::new(&["east", "west"]).expect("two hosts");
    let (east, west) = (Region::new(&network, "east"), Region::new(&network, "west"));
    let [here, _there] =
        [&east, &west].map(|region| ["v1", "v2"].map(|group| region.server(group)));
    let _links = [east.link_from(&west), west.link_from(&east)];
    east.until_linked("link.west.v1");
    west.until_linked("link.east.v1");

    network.partition("east", "west");
    let partition = Instant::now();
    for region in [&east, &west] {
        region.json("switch cart v2 --wait");
        region.json("rollback cart v2 --wait");
    }
    west.json("switch cart v2 --redeploy --wait");
    for region in [&east, &west] {
        wait_until("the alarm about the link", || {
            region.is_link_stale().then_some(())
        });
    }
    std::thread::sleep(PARTITION_DURATION.saturating_sub(partition.elapsed()));
    assert_eq!(east.imported(), ["link.west.v1"]);

    network.heal("east", "west");
    let healed = Instant::now();
    east.until_linked("link.west.v2");
    west.until_linked("link.east.v1");
    let recovery = healed.elapsed();

    let caller = east.start("demo caller cart --rate 20");
    let next_release = || {
        let call: Value = serde_json::from_str(&caller.line()).expect("JSON");
        assert!(call["error"].is_null(), "{call}");
        call["release"].clone()
    };
    assert_eq!(next_release(), "v1");
    assert_eq!(here.map(Process::terminate), [Some(0); 2]);
    assert!(
        (0..2_000).any(|_| next_release() == "v2"),
        "no requests failed over to west"
    );
    format!("both links recovered {recovery:.1?} after the partition healed")
}

impl<'a> Region<'a> {
    fn new(network: &'a Network, name: &'static str) -> Self {
        let address = SocketAddr::from((network.address(name), PORT));
        let mut registry = Harness::at([address]).prepare(TRIMTAB);
        let mut command = network.command(name, TRIMTAB);
        clear_trimtab_env(&mut command);
        registry.launch_with(1, command, &[]);
        registry.wait_until_ready(&[1]);
        Region {
            name,
            network,
            registry,
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.network.command(self.name, TRIMTAB);
        clear_trimtab_env(&mut command);
        command.args(line.split(' '));
        command.args(["--timeout=1m", "--endpoints", &self.registry.endpoints()]);
        command
    }

    fn json(&self, line: &str) -> Value {
        let output = self.command(line).arg("--output=json").output();
        CommandOutput::new(output.expect("it starts")).json()
    }

    fn start(&self, line: &str) -> Process {
        Process::start_with_lines(line, self.command(line))
    }

    fn server(&self, group: &str) -> Process {
        let host = self.network.address(self.name);
        let server = self.start(&format!(
            "demo server cart {group} {group} --listen {host}:0"
        ));
        server.line();
        server
    }

    fn link_from(&self, other: &Region<'_>) -> Process {
        let (name, from) = (other.name, other.registry.endpoints());
        self.json(&format!("source allow cart link.{name}"));
        self.start(&format!("link {name} --from {from}"))
    }

    fn imported(&self) -> Vec<String> {
        let view = self.json("resolve cart");
        let instances = view["instances"].as_array().into_iter().flatten();
        let ids = instances.filter_map(|instance| instance["id"].as_str());
        ids.filter(|id| id.starts_with("link."))
            .map(str::to_owned)
            .collect()
    }

    fn is_link_stale(&self) -> bool {
        let status = self.json("status cart");
        let mut alarms = status["alarms"].as_array().into_iter().flatten();
        alarms.any(|alarm| alarm["kind"] == "failover_unavailable")
    }

    fn until_linked(&self, id: &str) {
        wait_until(id, || {
            (self.imported() == [id] && !self.is_link_stale()).then_some(())
        });
    }
}
