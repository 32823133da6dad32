//! A virtual switched network that can disconnect hosts and drop or delay their packets.
//!
//! Each host is a network namespace with an address in 127.0.0.0/8, made routable by the
//! `route_localnet` sysctl. Every device lives inside a namespace, so no packets reach the real
//! network.

use std::io;
use std::net::Ipv4Addr;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix for namespace names, followed by the PID of the process that created them.
const PREFIX: &str = "trimtab-";

/// An unassigned MAC address, used to blackhole packets.
const NO_HOST: &str = "02:00:00:00:00:fe";

static NEXT_ID: AtomicU32 = AtomicU32::new(0);

/// A set of hosts connected to a switch. Their namespaces are deleted on drop.
#[derive(Debug)]
pub(crate) struct Network {
    prefix: String,
    hosts: Vec<String>,
}

/// The tool used to inject random packet loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossTool {
    /// `tc netem`: drops and delays packets.
    Netem,
    /// `iptables`: a fallback for kernels without netem, which can't add delay.
    Statistic,
}

// === impl Network ===

impl Network {
    /// Creates the switch and hosts. Host names double as interface names, so they're limited to 15
    /// characters.
    ///
    /// # Errors
    ///
    /// Returns the command and its stderr if a command fails.
    pub(crate) fn new(hosts: &[&str]) -> io::Result<Self> {
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut network = Network {
            prefix: format!("{PREFIX}{}-{number}", std::process::id()),
            hosts: Vec::new(),
        };
        let switch = network.namespace("switch");
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", "bridge", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "dev", "bridge", "up"])?;
        for host in hosts {
            network.add(host)?;
        }
        Ok(network)
    }

    /// Creates a host and connects it to the switch.
    ///
    /// # Errors
    ///
    /// See [`Network::new`].
    pub(crate) fn add(&mut self, host: &str) -> io::Result<()> {
        let (own, switch) = (self.namespace(host), self.namespace("switch"));
        ip(&["netns", "add", &own])?;
        self.hosts.push(host.to_owned());
        // Set this before creating eth0, which inherits the `default` value.
        let localnet =
            "for at in all default; do echo 1 > /proc/sys/net/ipv4/conf/$at/route_localnet; done";
        run(Command::new("ip").args(["netns", "exec", &own, "sh", "-c", localnet]))?;
        ip(&[
            "-n", &own, "link", "add", "eth0", "type", "veth", "peer", "name", host, "netns",
            &switch,
        ])?;
        ip(&[
            "-n", &switch, "link", "set", "dev", host, "master", "bridge",
        ])?;
        ip(&["-n", &switch, "link", "set", "dev", host, "up"])?;
        ip(&["-n", &own, "link", "set", "dev", "lo", "up"])?;
        // Deleting the address also deletes the local route that would capture all of 127.0.0.0/8.
        ip(&["-n", &own, "addr", "del", "127.0.0.1/8", "dev", "lo"])?;
        let address = format!("{}/24", self.address(host));
        ip(&[
            "-n", &own, "addr", "add", &address, "dev", "eth0", "scope", "global",
        ])?;
        ip(&["-n", &own, "link", "set", "dev", "eth0", "up"])?;
        Ok(())
    }

    fn namespace(&self, host: &str) -> String {
        format!("{}-{host}", self.prefix)
    }

    /// Returns a host's address, panicking if the host doesn't exist.
    pub(crate) fn address(&self, host: &str) -> Ipv4Addr {
        let at = self.hosts.iter().position(|known| known == host);
        let number = at.unwrap_or_else(|| panic!("no host {host}")) + 1;
        Ipv4Addr::new(127, 77, 0, u8::try_from(number).expect("at most 255 hosts"))
    }

    /// Returns a command that runs `program` on a host. `ip` uses `exec`, so the child's PID is the
    /// program's own.
    pub(crate) fn command(&self, host: &str, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(host), program]);
        command
    }

    /// Disconnects a host from the switch, cutting off traffic in both directions.
    pub(crate) fn unplug(&self, host: &str) {
        self.set_link(host, "down");
    }

    pub(crate) fn plug(&self, host: &str) {
        self.set_link(host, "up");
    }

    fn set_link(&self, host: &str, to: &str) {
        let switch = self.namespace("switch");
        ip(&["-n", &switch, "link", "set", "dev", host, to]).expect("the switch port is set");
    }

    /// Silently drops packets in one direction by sending them to an unassigned MAC address.
    pub(crate) fn block(&self, from: &str, to: &str) {
        let (own, to) = (self.namespace(from), self.address(to).to_string());
        let lost = [
            "neigh",
            "replace",
            &to,
            "lladdr",
            NO_HOST,
            "dev",
            "eth0",
            "nud",
            "permanent",
        ];
        ip(&[&["-n", own.as_str()], lost.as_slice()].concat()).expect("the neighbour entry is set");
    }

    /// Undoes [`Network::block`].
    pub(crate) fn unblock(&self, from: &str, to: &str) {
        let (own, to) = (self.namespace(from), self.address(to).to_string());
        ip(&["-n", &own, "neigh", "del", &to, "dev", "eth0"]).expect("the entry is deleted");
    }

    /// Drops all packets between two hosts, in both directions.
    pub(crate) fn partition(&self, one: &str, other: &str) {
        self.block(one, other);
        self.block(other, one);
    }

    pub(crate) fn heal(&self, one: &str, other: &str) {
        self.unblock(one, other);
        self.unblock(other, one);
    }

    /// Drops a percentage of a host's packets. netem drops outgoing packets and delays the rest by
    /// `delay_ms`, whereas `iptables` drops incoming ones.
    pub(crate) fn degrade(&self, host: &str, loss_tool: LossTool, percent: u32, delay_ms: u32) {
        let own = self.namespace(host);
        let result = match loss_tool {
            LossTool::Netem => netem(&own, percent, delay_ms),
            LossTool::Statistic => statistic(&own, "-A", percent),
        };
        result.expect("the packet loss is set");
    }

    pub(crate) fn clear(&self, host: &str, loss_tool: LossTool, percent: u32) {
        let own = self.namespace(host);
        let cleared = match loss_tool {
            LossTool::Netem => {
                run(Command::new("tc").args(["-n", &own, "qdisc", "del", "dev", "eth0", "root"]))
            }
            LossTool::Statistic => statistic(&own, "-D", percent),
        };
        cleared.expect("the packet loss is removed");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.hosts.push("switch".to_owned());
        for host in &self.hosts {
            // If this fails, the next run deletes the namespace.
            let _ = ip(&["netns", "del", &self.namespace(host)]);
        }
    }
}

// === environment checks ===

/// Returns why the tests can't run here, if curl or network namespaces are unavailable. Also cleans
/// up namespaces left by earlier runs.
pub(crate) fn forbidden() -> Option<String> {
    sweep();
    if let Err(error) = Command::new("curl").arg("--version").output() {
        return Some(format!("curl: {error}"));
    }
    let probe = Network::new(&["a", "b"]).map(drop);
    probe.err().map(|error| error.to_string())
}

/// Returns an available packet loss tool, preferring netem.
pub(crate) fn loss_tool() -> Option<LossTool> {
    let network = Network::new(&["a"]).ok()?;
    let own = network.namespace("a");
    if netem(&own, 1, 1).is_ok() {
        return Some(LossTool::Netem);
    }
    statistic(&own, "-A", 1)
        .is_ok()
        .then_some(LossTool::Statistic)
}

/// Deletes namespaces left behind by test processes that have exited.
fn sweep() {
    let listed =
        ip(&["netns", "list"]).map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    for line in listed.unwrap_or_default().lines() {
        let name = line.split_whitespace().next().unwrap_or_default();
        let owner = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next());
        let is_left = owner.is_some_and(|pid| !std::path::Path::new("/proc").join(pid).exists());
        if is_left {
            let _ = ip(&["netns", "del", name]);
        }
    }
}

// === commands ===

fn ip(arguments: &[&str]) -> io::Result<Output> {
    run(Command::new("ip").args(arguments))
}

fn netem(namespace: &str, percent: u32, delay_ms: u32) -> io::Result<Output> {
    let (loss, delay) = (format!("{percent}%"), format!("{delay_ms}ms"));
    let netem = [
        "qdisc", "add", "dev", "eth0", "root", "netem", "loss", &loss, "delay", &delay,
    ];
    run(Command::new("tc").args(["-n", namespace]).args(netem))
}

/// Adds (`-A`) or deletes (`-D`) a rule that drops incoming packets. Dropping outgoing packets
/// instead would return an error to the sender.
fn statistic(namespace: &str, verb: &str, percent: u32) -> io::Result<Output> {
    let probability = format!("{}", f64::from(percent) / 100.0);
    let rule = [
        "INPUT",
        "-i",
        "eth0",
        "-m",
        "statistic",
        "--mode",
        "random",
        "--probability",
        &probability,
    ];
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, "iptables", "--wait", verb]);
    run(command.args(rule).args(["--jump", "DROP"]))
}

fn run(command: &mut Command) -> io::Result<Output> {
    let output = command.output();
    let program = command.get_program().to_string_lossy().into_owned();
    let output = output.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
    if output.status.success() {
        return Ok(output);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command:?}: {}", message.trim())))
}
