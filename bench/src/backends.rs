//! The registries being compared. Each backend knows how to start its servers and provides a client
//! for the workloads.

mod cluster;
pub(crate) mod etcd;
pub(crate) mod null;
pub(crate) mod trimtab;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::async_trait;
use trimtab_proto::v1::View;
use trimtab_tls::Credentials;

pub(crate) use self::cluster::Cluster;
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};
use crate::fixtures::Instance;

/// Index of the client address among a server's addresses.
const CLIENT_ADDRESS: usize = 0;

/// The weight of a group that receives all traffic.
pub(crate) const TOTAL_BASIS_POINTS: u32 = 10_000;

/// A registry implementation to benchmark.
#[async_trait]
pub(crate) trait Backend: Send + Sync {
    fn name(&self) -> &'static str;
    /// Returns the server's version, or an error if it isn't installed.
    fn version(&self) -> Result<String>;
    /// Describes what is durable once a write is acknowledged, for the report.
    fn durability(&self) -> &'static str;
    /// Returns how many addresses each server listens on. The first is for clients.
    fn addresses_per_server(&self) -> usize {
        1
    }
    /// Returns the command that starts server `index` with data directory `data_dir`, given every
    /// server's addresses.
    fn command(
        &self,
        index: usize,
        addresses: &[Vec<SocketAddr>],
        data_dir: &Path,
    ) -> Result<Command>;
    /// Returns the command that starts the last server in `addresses` as a learner.
    fn learner_command(&self, _addresses: &[Vec<SocketAddr>], _data_dir: &Path) -> Result<Command> {
        Err(Error::Unsupported)
    }
    /// Asks the server at `address` to add a running learner to the cluster.
    async fn add_learner(&self, _address: SocketAddr, _learner: SocketAddr) -> Result<()> {
        Err(Error::Unsupported)
    }
    /// Returns client credentials for a service, or `None` if TLS is disabled.
    fn service_certificate(&self, _service: &str) -> Result<Option<Credentials>> {
        Ok(None)
    }
    /// Returns whether the server can handle requests that require a working cluster.
    async fn is_ready(&self, address: SocketAddr) -> bool;
    async fn status(&self, _address: SocketAddr) -> Result<Status> {
        Err(Error::Unsupported)
    }
    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>>;
}

/// A server's Raft status.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status {
    pub(crate) is_leader: bool,
    /// The Raft term, which increases with every election.
    pub(crate) term: u64,
    /// Index of the last entry in the replicated log.
    pub(crate) log_index: u64,
}

/// A backend-neutral registry client. `connection` selects which pooled connection to use.
///
/// Methods return [`Error::Unsupported`] if the backend has no equivalent operation.
#[async_trait]
pub(crate) trait Client: Send + Sync {
    /// Registers an instance with its own lease.
    async fn register(
        &self,
        connection: usize,
        instance: &Instance,
        ttl: Duration,
    ) -> Result<Lease>;

    async fn deregister(&self, _connection: usize, _lease: &Lease) -> Result<()> {
        Err(Error::Unsupported)
    }

    async fn lookup(&self, connection: usize, service: &str) -> Result<LookupResponse>;

    /// Opens a keepalive stream for `leases`.
    async fn open_keepalives(
        &self,
        connection: usize,
        leases: &[Lease],
    ) -> Result<Box<dyn KeepaliveStream>>;

    /// Routes `weight` basis points of traffic to a service's first group and the rest to its
    /// second. Returns the change's revision.
    async fn shift(&self, service: &str, weight: u32) -> Result<u64>;

    /// Opens a watch, and waits until the server has confirmed it.
    async fn watch(
        &self,
        connection: usize,
        caller: String,
        service: &str,
    ) -> Result<Box<dyn Watcher>>;

    /// Waits until all watchers of the service have acknowledged this revision.
    async fn wait_for_acks(&self, _service: &str, _revision: u64) -> Result<()> {
        Err(Error::Unsupported)
    }
}

/// One process's keepalive stream.
#[async_trait]
pub(crate) trait KeepaliveStream: Send {
    /// Renews every lease once and waits for all responses.
    async fn renew_all(&mut self) -> Result<()>;
}

/// A caller that watches a service. It acknowledges changes if the backend supports acks.
#[async_trait]
pub(crate) trait Watcher: Send {
    /// Waits for the next change, and returns its revision.
    async fn next(&mut self) -> Result<u64>;
}

/// A registered instance and its lease ID.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) instance: Instance,
    pub(crate) id: u64,
}

/// A lookup response. Decoding is deferred to [`LookupResponse::instance_count`] to save CPU in
/// the load generator.
#[derive(Clone, Debug)]
pub(crate) enum LookupResponse {
    EncodedView(Bytes),
    Instances(usize),
}

impl LookupResponse {
    pub(crate) fn instance_count(self) -> Result<usize> {
        match self {
            Self::Instances(count) => Ok(count),
            Self::EncodedView(view) => {
                let view = View::decode(view).map_err(Error::other("decode a view"))?;
                Ok(view.instances.len())
            }
        }
    }
}

/// Returns the first line of `PROGRAM --version`, with `prefix` stripped.
fn read_version(program: impl AsRef<std::ffi::OsStr>, prefix: &str) -> Result<String> {
    let program = program.as_ref();
    let output = Command::new(program)
        .arg("--version")
        .output()
        .map_err(Error::io(format!("run {}", program.display())))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let line = stdout.lines().next().unwrap_or_default();
    Ok(line.trim_start_matches(prefix).trim().to_owned())
}
