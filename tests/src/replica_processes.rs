//! Replicas as processes of `trimtab serve`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use rustix::process::Signal;

use crate::address::unused_address;
use crate::process::Process;
use crate::time_limit;

/// The replicas of one registry. Each replica is a running process, or is stopped. A test can kill
/// a replica and start it again with its data.
#[derive(Debug)]
pub struct ReplicaProcesses {
    replicas: BTreeMap<u64, Replica>,
    directory: PathBuf,
}

#[derive(Debug)]
struct Replica {
    address: String,
    /// The flags of `trimtab serve` that name the other replicas.
    membership: Vec<String>,
    process: Option<Process>,
}

impl ReplicaProcesses {
    /// Creates replicas 1, 2 and so on with these addresses, without starting them. Their data
    /// directories are in `directory`.
    pub fn new(addresses: Vec<String>, directory: &Path) -> ReplicaProcesses {
        time_limit::start();
        let named = addresses.iter().zip(1..);
        let peers: Vec<String> = named
            .map(|(address, id)| format!("{id}={address}"))
            .collect();
        let membership = match addresses.as_slice() {
            [address] => ["--listen".to_owned(), address.clone()],
            _ => ["--peers".to_owned(), peers.join(",")],
        };
        let replicas = addresses.into_iter().map(|address| Replica {
            address,
            membership: membership.to_vec(),
            process: None,
        });
        ReplicaProcesses {
            replicas: (1..).zip(replicas).collect(),
            directory: directory.to_owned(),
        }
    }

    /// Creates `count` replicas with loopback addresses, without starting them.
    pub fn on_loopback(count: usize, directory: &Path) -> ReplicaProcesses {
        let addresses = (0..count).map(|_| unused_address().to_string());
        ReplicaProcesses::new(addresses.collect(), directory)
    }

    /// Adds a replica that joins the existing ones.
    pub fn add(&mut self, id: u64, address: String) {
        let flags = ["--join", &self.endpoints(), "--listen", &address];
        let replica = Replica {
            membership: flags.map(str::to_owned).into(),
            address,
            process: None,
        };
        self.replicas.insert(id, replica);
    }

    /// Kills a replica that was removed from the cluster, and deletes it from this list.
    pub fn forget(&mut self, id: u64) {
        self.replicas.remove(&id);
    }

    /// Starts a replica. `trimtab` is the command that runs the program. `flags` are additional
    /// flags of `trimtab serve`.
    ///
    /// # Panics
    /// When the replica does not exist, or cannot be started.
    pub fn start(&mut self, id: u64, mut trimtab: Command, flags: &[&str]) -> &Process {
        let data_dir = self.data_dir(id);
        let replica = self.replica_mut(id);
        trimtab.args(["serve", "--until-stdin-closes", "--id", &id.to_string()]);
        trimtab.args(&replica.membership).args(flags);
        trimtab.arg("--data-dir").arg(data_dir);
        let process = Process::start_with_lines(&format!("replica {id}"), trimtab);
        replica.process.insert(process)
    }

    /// Kills a replica (SIGKILL).
    ///
    /// # Panics
    /// When the replica does not exist.
    pub fn kill(&mut self, id: u64) {
        self.replica_mut(id).process = None;
    }

    /// Stops a replica gracefully, and returns its exit code.
    ///
    /// # Panics
    /// When the replica does not run.
    pub fn stop(&mut self, id: u64) -> Option<i32> {
        let process = self.replica_mut(id).process.take();
        process.expect("the replica runs").terminate()
    }

    /// Waits until a replica ends without a signal from the test.
    ///
    /// # Panics
    /// When the replica does not run, or does not end in time.
    pub fn wait(&mut self, id: u64) -> ExitStatus {
        let process = self.replica_mut(id).process.take();
        process.expect("the replica runs").wait()
    }

    /// Sends a signal to a replica.
    ///
    /// # Panics
    /// When the replica does not run.
    pub fn signal(&self, id: u64, signal: Signal) {
        self.process(id).signal(signal);
    }

    /// The process of a replica.
    ///
    /// # Panics
    /// When the replica does not run.
    pub fn process(&self, id: u64) -> &Process {
        self.replicas[&id]
            .process
            .as_ref()
            .expect("the replica runs")
    }

    /// The processes of the running replicas.
    pub fn processes(&mut self) -> impl Iterator<Item = (u64, &mut Process)> {
        let replicas = self.replicas.iter_mut();
        replicas.filter_map(|(id, replica)| Some((*id, replica.process.as_mut()?)))
    }

    /// The ids of all replicas.
    pub fn ids(&self) -> Vec<u64> {
        self.replicas.keys().copied().collect()
    }

    /// The ids of all replicas except these.
    pub fn others(&self, than: &[u64]) -> Vec<u64> {
        let ids = self.replicas.keys().copied();
        ids.filter(|id| !than.contains(id)).collect()
    }

    /// The address of a replica.
    ///
    /// # Panics
    /// When the replica does not exist.
    pub fn address(&self, id: u64) -> &str {
        &self.replicas[&id].address
    }

    /// The addresses of all replicas, in the format of `--endpoints`.
    pub fn endpoints(&self) -> String {
        self.endpoints_of(&self.ids())
    }

    /// The addresses of these replicas, in this order.
    ///
    /// # Panics
    /// When one of the replicas does not exist.
    pub fn endpoints_of(&self, ids: &[u64]) -> String {
        let addresses: Vec<&str> = ids.iter().map(|id| self.address(*id)).collect();
        addresses.join(",")
    }

    /// The data directory of a replica.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.join(format!("data-{id}"))
    }

    fn replica_mut(&mut self, id: u64) -> &mut Replica {
        self.replicas.get_mut(&id).expect("a replica with this id")
    }
}
