//! Shared scenario setup: replicas, instances in three zones, callers, deploy scripts and a reader.

mod end;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trimtab_tests::eventually::wait_until;
use trimtab_tests::history::{ObservedRoute, Operation};

use crate::actors::{ACTOR_ARG, Actor, Caller, Instance, Reader, Script};
use crate::clock;
use crate::network::Network;
use crate::oracles::route;
use crate::process::Process;
use crate::record::Event;
use crate::replicas::{Replicas, host};

/// The host that runs the callers, scripts and reader. Its network is never disrupted.
const CONSOLE: &str = "console";

const REPLICAS: u64 = 3;
const CALLERS: usize = 3;
const SCRIPTS: usize = 2;

/// Zone names. Each zone is a single host.
pub(crate) const ZONES: [&str; 3] = ["za", "zb", "zc"];

/// Release names. Every zone runs at least one instance of each.
pub(crate) const GROUPS: [&str; 2] = ["v1", "v2"];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    /// Lease TTL for all instances.
    pub(crate) ttl: Duration,
    /// Instances per release per zone.
    pub(crate) per_zone: usize,
    /// How long mass-expiry protection can delay removals.
    pub(crate) mass_expiry_hold: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(6),
            per_zone: 1,
            mass_expiry_hold: Duration::from_secs(60),
        }
    }
}

/// A running scenario. Dropping it kills all processes and deletes the network, but keeps the logs
/// and recorded events.
#[derive(Debug)]
pub(crate) struct Fixture {
    // Fields drop in order, and processes must exit before the network is deleted.
    pub(crate) replicas: Replicas,
    instances: BTreeMap<String, Process>,
    callers: Vec<Process>,
    scripts: Vec<Process>,
    reader: Option<Process>,
    pub(crate) network: Network,
    pub(crate) settings: Settings,
    directory: PathBuf,
    /// When each instance was killed, in microseconds.
    killed: BTreeMap<String, u64>,
    started_at: u64,
    /// The route before the scripts start.
    start: Option<ObservedRoute>,
    /// Replicas that must keep serving reads and delivering changes promptly.
    pub(crate) steady: Vec<u64>,
    /// Replicas that must keep serving reads promptly, but may be stale.
    pub(crate) responsive: Vec<u64>,
}

impl Fixture {
    /// Creates the network, starts all processes and waits until the registry is handling writes.
    pub(crate) fn new(directory: &Path, settings: Settings) -> Self {
        let mut fixture = Self::empty(directory, settings);
        fixture.start_replicas();
        fixture.start_actors();
        fixture
    }

    /// Creates only the network, for scenarios that change settings before the replicas start.
    pub(crate) fn empty(directory: &Path, settings: Settings) -> Self {
        // Discard the previous run's output.
        let _ = std::fs::remove_dir_all(directory);
        std::fs::create_dir_all(directory).expect("the directory is created");
        let hosts: Vec<String> = (1..=REPLICAS).map(host).collect();
        let hosts = hosts
            .iter()
            .map(String::as_str)
            .chain(ZONES)
            .chain([CONSOLE]);
        let network = Network::new(&hosts.collect::<Vec<_>>()).expect("the network is created");
        let mut replicas = Replicas::new(&network, REPLICAS, CONSOLE, directory);
        replicas.mass_expiry_hold = settings.mass_expiry_hold;
        Self {
            replicas,
            instances: BTreeMap::new(),
            callers: Vec::new(),
            scripts: Vec::new(),
            reader: None,
            network,
            settings,
            directory: directory.to_owned(),
            killed: BTreeMap::new(),
            started_at: 0,
            start: None,
            steady: Vec::new(),
            responsive: Vec::new(),
        }
    }

    pub(crate) fn start_replicas(&mut self) {
        for id in self.replicas.ids() {
            self.replicas.start(&self.network, id);
        }
        self.replicas.leader(&self.network, &self.replicas.ids());
    }

    /// Starts all actors and waits until the registry is handling writes.
    pub(crate) fn start_actors(&mut self) {
        for zone in ZONES {
            for group in GROUPS {
                for number in 0..self.settings.per_zone {
                    self.start_instance(&format!("{group}-{zone}-{number}"), group, zone);
                }
            }
        }
        let count = self.instances.len();
        let registered =
            || self.instances_of(self.replicas.view(&self.network, 1)?.get("instances")?);
        wait_until("all instances to be registered", || {
            registered().filter(|found| found.len() == count)
        });
        self.start_callers();
        self.started_at = clock::now();
        self.start = route(&self.replicas.wait_for_agreement(&self.network));
        self.start_scripts();
        self.wait_for_change();
    }

    fn start_callers(&mut self) {
        let replicas = self.replicas.addresses();
        let reader = Actor::Reader(Reader { replicas });
        self.reader = Some(self.start("reader", CONSOLE, &reader));
        for number in 0..CALLERS {
            let name = format!("caller-{number}");
            let caller = Actor::Caller(Caller {
                name: name.clone(),
                endpoints: self.replicas.endpoints(),
            });
            self.callers.push(self.start(&name, CONSOLE, &caller));
        }
        for caller in &self.callers {
            wait_until("an event of a caller", || caller.events().first().cloned());
        }
    }

    fn start_scripts(&mut self) {
        for number in 0..SCRIPTS {
            let name = format!("script-{number}");
            let script = Actor::Script(Script {
                name: name.clone(),
                groups: GROUPS.map(str::to_owned).to_vec(),
                endpoints: self.replicas.endpoints(),
            });
            self.scripts.push(self.start(&name, CONSOLE, &script));
        }
    }

    fn instances_of(&self, view: &serde_json::Value) -> Option<Vec<String>> {
        let all = view.as_array()?.iter();
        all.map(|instance| instance["id"].as_str().map(str::to_owned))
            .collect()
    }

    fn start(&self, name: &str, at: &str, actor: &Actor) -> Process {
        let program = std::env::current_exe().expect("the path of this program");
        let mut command = self.network.command(at, &program.to_string_lossy());
        command.args([
            ACTOR_ARG,
            &serde_json::to_string(actor).expect("an actor as JSON"),
        ]);
        Process::start(name, command, &self.directory)
    }

    fn start_instance(&mut self, id: &str, group: &str, zone: &str) {
        let at: Ipv4Addr = self.network.address(zone);
        let instance = Actor::Instance(Instance {
            id: id.to_owned(),
            group: group.to_owned(),
            zone: zone.to_owned(),
            host: at,
            ttl: self.settings.ttl,
            endpoints: self.replicas.endpoints(),
        });
        let process = self.start(id, zone, &instance);
        self.instances.insert(id.to_owned(), process);
    }

    // === actions and conditions for scenarios ===

    pub(crate) fn leader(&self) -> u64 {
        self.replicas.leader(&self.network, &self.replicas.ids())
    }

    /// Kills an instance. [`Fixture::finish`] checks that the registry removes it in time.
    pub(crate) fn kill_instance(&mut self, id: &str) {
        let mut process = self.instances.remove(id).expect("the instance runs");
        process.kill();
        self.killed.insert(id.to_owned(), clock::now());
    }

    /// Waits for the registry to accept or reject a change that a script submits from now on, and
    /// returns how long that took.
    pub(crate) fn wait_for_change(&self) -> Duration {
        let since = clock::now();
        let acknowledged = wait_until("a change to be acknowledged", || {
            let returned = self.operations().into_iter().filter_map(|operation| {
                let is_late = operation.called >= since && operation.is_change();
                operation.returned.filter(|_| is_late)
            });
            returned.min()
        });
        Duration::from_micros(acknowledged - since)
    }

    fn operations(&self) -> Vec<Operation> {
        let events = self.scripts.iter().flat_map(Process::events);
        let request = events.filter_map(|event| match event {
            Event::Requested(operation) => Some(operation),
            _ => None,
        });
        request.collect()
    }

    /// Counts the changes that started and completed between two microsecond timestamps.
    pub(crate) fn changes_within(&self, from: u64, to: u64) -> usize {
        let within = |operation: &Operation| {
            operation.is_change()
                && operation.called >= from
                && operation.returned.is_some_and(|at| at <= to)
        };
        self.operations()
            .iter()
            .filter(|operation| within(operation))
            .count()
    }

    /// Returns each instance's status according to `replica`, or `None` if it doesn't respond.
    pub(crate) fn statuses(&self, replica: u64) -> Option<BTreeMap<String, String>> {
        let view = self.replicas.view(&self.network, replica)?;
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned);
        let all = view["instances"].as_array()?.iter();
        all.map(|instance| Some((text(&instance["id"])?, text(&instance["status"])?)))
            .collect()
    }

    /// Lets the scenario run for `time`.
    pub(crate) fn run_for(&self, time: Duration) {
        std::thread::sleep(time);
    }
}
