//! The Trimtab backend, which runs real `trimtab serve` processes.

pub(crate) mod client;
mod watcher;
pub(crate) mod xds_watcher;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tonic::async_trait;
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::{AddReplicaRequest, ListServicesRequest, StatusRequest};
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::issue::Authority;
use trimtab_tls::{Credentials, Role};

use self::client::TrimtabClient;
use super::{Backend, CLIENT_ADDRESS, Client, Status, read_version};
use crate::counting_channel::{Channels, ConnectionOptions};
use crate::error::{Error, Result};

/// Index of the xDS address among a replica's addresses.
pub(crate) const XDS_ADDRESS: usize = 1;

/// Long enough to outlast any run.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// Runs replicas using the `trimtab` executable at `binary`.
#[derive(Debug)]
pub(crate) struct Trimtab {
    pub(crate) binary: PathBuf,
    /// TLS certificates, or `None` for plaintext.
    pub(crate) certificates: Option<Certificates>,
}

/// A temporary CA that issues certificates for the replicas and the load generator.
#[derive(Debug)]
pub(crate) struct Certificates {
    authority: Authority,
    directory: TempDir,
    client: Credentials,
}

impl Certificates {
    pub(crate) fn new() -> Result<Self> {
        let authority = Authority::new().map_err(Error::other("create a CA"))?;
        let directory = tempfile::tempdir().map_err(Error::io("create a directory"))?;
        let path = directory.path().join("client");
        issue_certificate(&authority, &Role::Operator("bench".into()), &path)?;
        let client = load_credentials(&path)?;
        Ok(Self {
            authority,
            directory,
            client,
        })
    }

    /// Returns the certificate directory for `name`, issuing a certificate for `role` on first use.
    fn ensure_issued(&self, name: &str, role: &Role) -> Result<PathBuf> {
        let path = self.directory.path().join(name);
        if !path.exists() {
            issue_certificate(&self.authority, role, &path)?;
        }
        Ok(path)
    }
}

fn load_credentials(path: &Path) -> Result<Credentials> {
    Credentials::load(path, GRACE_MAX).map_err(Error::other("read a certificate"))
}

fn issue_certificate(authority: &Authority, role: &Role, path: &Path) -> Result<()> {
    let issued = authority
        .issue(role, &[], SystemTime::now(), CERTIFICATE_LIFETIME)
        .map_err(Error::other("issue a certificate"))?;
    issued.write(path).map_err(Error::io("write a certificate"))
}

#[async_trait]
impl Backend for Trimtab {
    fn name(&self) -> &'static str {
        match self.certificates {
            Some(_) => "trimtab-tls",
            None => "trimtab",
        }
    }

    fn version(&self) -> Result<String> {
        read_version(&self.binary, "")
    }

    fn durability(&self) -> &'static str {
        "the change, on a quorum; keepalives stay in memory"
    }

    /// The second address is for xDS.
    fn addresses_per_server(&self) -> usize {
        2
    }

    fn command(
        &self,
        index: usize,
        addresses: &[Vec<SocketAddr>],
        data_dir: &Path,
    ) -> Result<Command> {
        let peers: Vec<String> = (1..)
            .zip(addresses)
            .map(|(id, server)| format!("{id}={}", server[CLIENT_ADDRESS]))
            .collect();
        let mut command = self.serve_command(index, &addresses[index], data_dir)?;
        command.args(["--peers", &peers.join(",")]);
        Ok(command)
    }

    fn learner_command(&self, addresses: &[Vec<SocketAddr>], data_dir: &Path) -> Result<Command> {
        let index = addresses.len() - 1;
        let mut command = self.serve_command(index, &addresses[index], data_dir)?;
        command
            .args(["--listen", &addresses[index][CLIENT_ADDRESS].to_string()])
            .args(["--join", &addresses[0][CLIENT_ADDRESS].to_string()]);
        Ok(command)
    }

    async fn add_learner(&self, address: SocketAddr, learner: SocketAddr) -> Result<()> {
        let mut client =
            ClusterClient::new(connect_single(address, self.credentials()).await?.get(0));
        let request = AddReplicaRequest {
            address: learner.to_string(),
            ..AddReplicaRequest::default()
        };
        client
            .add_replica(request)
            .await
            .map(drop)
            .map_err(Error::call("add a replica"))
    }

    fn service_certificate(&self, service: &str) -> Result<Option<Credentials>> {
        let Some(certificates) = &self.certificates else {
            return Ok(None);
        };
        let role = Role::Service(service.into());
        load_credentials(&certificates.ensure_issued(&format!("service-{service}"), &role)?)
            .map(Some)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        is_responsive(address, self.credentials()).await
    }

    async fn status(&self, address: SocketAddr) -> Result<Status> {
        let mut client =
            ClusterClient::new(connect_single(address, self.credentials()).await?.get(0));
        let status = client
            .status(StatusRequest::default())
            .await
            .map_err(Error::call("get server status"))?
            .into_inner();

        let id = status.served_by;
        let replica = status.replicas.iter().find(|replica| replica.id == id);
        Ok(Status {
            is_leader: status.leader_id == id,
            term: replica.map_or(0, |replica| replica.term),
            log_index: replica.map_or(0, |replica| replica.commit_index),
        })
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        let options = ConnectionOptions {
            tls: self.credentials().cloned(),
            ..options.clone()
        };
        Ok(Arc::new(TrimtabClient::connect(&options).await?))
    }
}

impl Trimtab {
    /// Builds a `serve` command with the flags common to voters and learners.
    fn serve_command(
        &self,
        index: usize,
        server_addresses: &[SocketAddr],
        data_dir: &Path,
    ) -> Result<Command> {
        let id = index as u64 + 1;
        let mut command = Command::new(&self.binary);
        command
            .args(["serve", "--until-stdin-closes"])
            .args(["--id", &id.to_string()])
            .args(["--xds", &server_addresses[XDS_ADDRESS].to_string()])
            .arg("--data-dir")
            .arg(data_dir);
        if let Some(certificates) = &self.certificates {
            let role = Role::Replica(Some(id));
            let directory = certificates.ensure_issued(&format!("replica-{id}"), &role)?;
            command.arg("--tls").arg(directory);
        }
        Ok(command)
    }

    fn credentials(&self) -> Option<&Credentials> {
        self.certificates
            .as_ref()
            .map(|certificates| &certificates.client)
    }
}

/// Opens a single connection to a server.
pub(super) async fn connect_single(
    address: SocketAddr,
    tls: Option<&Credentials>,
) -> Result<Channels> {
    let options = ConnectionOptions {
        addresses: vec![address],
        connections: 1,
        tls: tls.cloned(),
        ..ConnectionOptions::default()
    };
    Channels::open(&options).await
}

/// Returns whether a Trimtab or null server responds to a read.
pub(super) async fn is_responsive(address: SocketAddr, tls: Option<&Credentials>) -> bool {
    let Ok(channels) = connect_single(address, tls).await else {
        return false;
    };
    let mut client = DiscoveryClient::new(channels.get(0));
    let services = client.list_services(ListServicesRequest::default());
    services.await.is_ok()
}
