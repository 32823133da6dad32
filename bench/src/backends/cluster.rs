//! Starts and manages a local cluster for one backend.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Backend, CLIENT_ADDRESS, Client, Status};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};
use crate::process::{Process, ReservedPorts};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running cluster, whose servers are killed on drop.
pub(crate) struct Cluster<'a> {
    backend: &'a dyn Backend,
    directory: PathBuf,
    /// Listen addresses, indexed by server.
    addresses: Vec<Vec<SocketAddr>>,
    ports: ReservedPorts,
    /// Extra flags for the initial servers.
    flags: Vec<String>,
    pub(crate) servers: Vec<Process>,
}

impl<'a> Cluster<'a> {
    /// Starts `count` servers with their data under `directory`, and waits until they're ready.
    pub(crate) async fn start(
        backend: &'a dyn Backend,
        count: usize,
        directory: &Path,
        flags: Vec<String>,
    ) -> Result<Self> {
        let per_server = backend.addresses_per_server();
        let mut ports = ReservedPorts::default();
        let addresses = ports.reserve(count * per_server)?;
        let mut cluster = Self {
            backend,
            directory: directory.to_owned(),
            addresses: addresses
                .chunks(per_server)
                .map(<[SocketAddr]>::to_vec)
                .collect(),
            ports,
            flags,
            servers: Vec::with_capacity(count),
        };

        for index in 0..count {
            let server = cluster.spawn(index)?;
            cluster.servers.push(server);
        }
        for index in 0..count {
            cluster.wait_until_ready(index).await?;
        }
        Ok(cluster)
    }

    fn spawn(&self, index: usize) -> Result<Process> {
        self.spawn_with(index, |data_dir| {
            let mut command = self.backend.command(index, &self.addresses, data_dir)?;
            command.args(&self.flags);
            Ok(command)
        })
    }

    /// Creates a server's data directory, passes it to `command` and spawns the result.
    fn spawn_with(
        &self,
        index: usize,
        command: impl FnOnce(&Path) -> Result<Command>,
    ) -> Result<Process> {
        let name = format!("{}-{}", self.backend.name(), index + 1);
        let data_dir = self.directory.join(&name);
        std::fs::create_dir_all(&data_dir).map_err(Error::io("create a directory"))?;
        Process::start(&name, &mut command(&data_dir)?, &self.directory)
    }

    /// Starts a learner, adds it to the cluster and waits until it's ready.
    pub(crate) async fn start_learner(&mut self) -> Result<()> {
        let backend = self.backend;
        let index = self.servers.len();
        let learner_addresses = self.ports.reserve(backend.addresses_per_server())?;
        let voter = self.client_address(0);
        let learner = learner_addresses[CLIENT_ADDRESS];
        self.addresses.push(learner_addresses);

        let server = self.spawn_with(index, |data_dir| {
            backend.learner_command(&self.addresses, data_dir)
        })?;
        self.servers.push(server);

        let started_at = Instant::now();
        // Retry until the learner is listening.
        while let Err(error) = backend.add_learner(voter, learner).await {
            self.servers[index].check_running()?;
            if started_at.elapsed() > START_TIMEOUT {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        self.wait_until_ready(index).await
    }

    async fn wait_until_ready(&mut self, index: usize) -> Result<()> {
        let started_at = Instant::now();
        let address = self.client_address(index);
        while !self.backend.is_ready(address).await {
            self.servers[index].check_running()?;
            if started_at.elapsed() > START_TIMEOUT {
                let what = format!("{} {} to start", self.backend.name(), index + 1);
                return Err(Error::Timeout(what, START_TIMEOUT));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Restarts a killed server with its existing data, without waiting for it to be ready.
    pub(crate) fn restart(&mut self, index: usize) -> Result<()> {
        self.servers[index] = self.spawn(index)?;
        Ok(())
    }

    fn client_address(&self, index: usize) -> SocketAddr {
        self.addresses[index][CLIENT_ADDRESS]
    }

    /// Returns each server's client address.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses
            .iter()
            .map(|server| server[CLIENT_ADDRESS])
            .collect()
    }

    /// Returns all of a server's addresses, in backend-specific order.
    pub(crate) fn addresses_of(&self, index: usize) -> &[SocketAddr] {
        &self.addresses[index]
    }

    /// Opens `connections` connections, distributed over all servers.
    pub(crate) async fn connect(&self, connections: usize) -> Result<Arc<dyn Client>> {
        self.connect_with(&self.connection_options(connections))
            .await
    }

    pub(crate) fn connection_options(&self, connections: usize) -> ConnectionOptions {
        ConnectionOptions {
            addresses: self.addresses(),
            connections,
            ..ConnectionOptions::default()
        }
    }

    pub(crate) async fn connect_with(
        &self,
        options: &ConnectionOptions,
    ) -> Result<Arc<dyn Client>> {
        self.backend.connect(options).await
    }

    /// Returns the leader's index and status.
    pub(crate) async fn leader(&self) -> Result<(usize, Status)> {
        for (index, address) in self.addresses().into_iter().enumerate() {
            let status = self.backend.status(address).await?;
            if status.is_leader {
                return Ok((index, status));
            }
        }
        Err(Error::Other("the cluster has no leader".to_owned()))
    }

    /// Returns the servers' combined CPU time.
    pub(crate) fn cpu(&self) -> Duration {
        self.servers.iter().map(Process::cpu).sum()
    }

    /// Returns the servers' combined resident memory, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.servers.iter().map(Process::memory).sum()
    }
}
