//! The compared registries. Each backend starts its servers, and sends the requests of the
//! workloads.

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

/// A registry that can be started.
#[async_trait]
pub(crate) trait Backend: Send + Sync {
    fn name(&self) -> &'static str;
    /// The version of the installed server. An error if the server is not installed.
    fn version(&self) -> Result<String>;
    /// For the report: the data that is on disk when a server acknowledges a write.
    fn durability(&self) -> &'static str;
    /// Number of addresses on which each server listens. Clients use the first address.
    fn addresses_per_server(&self) -> usize {
        1
    }
    /// The command that starts a server. `data` is its data directory. `addresses` has the
    /// addresses of all servers.
    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], data: &Path) -> Result<Command>;
    /// The command that starts the last server of `addresses` as a learner: a server without a
    /// vote.
    fn learner_command(&self, _addresses: &[Vec<SocketAddr>], _data: &Path) -> Result<Command> {
        Err(Error::Unsupported)
    }
    /// Asks the server at `address` to add a learner that has started.
    async fn add_learner(&self, _address: SocketAddr, _learner: SocketAddr) -> Result<()> {
        Err(Error::Unsupported)
    }
    /// The certificate of a process of this service. `None` without TLS.
    fn service_certificate(&self, _service: &str) -> Result<Option<Credentials>> {
        Ok(None)
    }
    /// Whether the server can respond to requests that need a working cluster.
    async fn is_ready(&self, address: SocketAddr) -> bool;
    async fn status(&self, _address: SocketAddr) -> Result<Status> {
        Err(Error::Unsupported)
    }
    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>>;
}

/// The state of one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Status {
    pub(crate) is_leader: bool,
    /// The Raft term. Each election increases it.
    pub(crate) term: u64,
    /// Index of the last entry in the replicated log.
    pub(crate) log_index: u64,
}

/// Sends the requests of the workloads. `connection` is the number of the connection to use.
///
/// Returns [`Error::Unsupported`] for requests that the backend does not support.
#[async_trait]
pub(crate) trait Client: Send + Sync {
    /// Registers an instance with its own lease.
    async fn register(
        &self,
        connection: usize,
        instance: &Instance,
        ttl: Duration,
    ) -> Result<Lease>;

    /// Registers instances in one request.
    async fn register_batch(
        &self,
        connection: usize,
        instances: &[Instance],
        ttl: Duration,
    ) -> Result<()>;

    async fn deregister(&self, _connection: usize, _lease: &Lease) -> Result<()> {
        Err(Error::Unsupported)
    }

    async fn lookup(&self, connection: usize, service: &str) -> Result<LookupResponse>;

    /// Opens a stream that extends these leases.
    async fn open_keepalives(
        &self,
        connection: usize,
        leases: &[Lease],
    ) -> Result<Box<dyn KeepaliveStream>>;

    /// Sets the weight of a service's first group in basis points. The second group gets the
    /// remaining calls. Returns the revision of the change.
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

/// The keepalives of a process.
#[async_trait]
pub(crate) trait KeepaliveStream: Send {
    /// Extends each lease once, and waits for all responses.
    async fn renew_all(&mut self) -> Result<()>;
}

/// A caller that watches a service. It acknowledges changes if the backend supports acks.
#[async_trait]
pub(crate) trait Watcher: Send {
    /// Waits for the next change, and returns its revision.
    async fn next(&mut self) -> Result<u64>;
}

/// A registered instance, and the id of its lease.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) instance: Instance,
    pub(crate) id: u64,
}

/// The response to a lookup. Only [`LookupResponse::count`] decodes it, to save CPU time in the load
/// generator.
#[derive(Clone, Debug)]
pub(crate) enum LookupResponse {
    EncodedView(Bytes),
    Instances(usize),
}

impl LookupResponse {
    pub(crate) fn count(self) -> Result<usize> {
        match self {
            Self::Instances(count) => Ok(count),
            Self::EncodedView(view) => {
                let view = View::decode(view).map_err(Error::other("decoding a view"))?;
                Ok(view.instances.len())
            }
        }
    }
}

/// The first line of `PROGRAM --version`, without `prefix`.
fn version_of(program: impl AsRef<std::ffi::OsStr>, prefix: &str) -> Result<String> {
    let program = program.as_ref();
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(Error::io(format!("running {}", program.display())))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let line = printed.lines().next().unwrap_or_default();
    Ok(line.trim_start_matches(prefix).trim().to_owned())
}
