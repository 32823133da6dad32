//! The etcd backend, with default settings. Each instance is a leased key prefixed with its service
//! name.

mod client;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use tonic::async_trait;

use self::client::EtcdClient;
use super::trimtab::connect_single;
use super::{Backend, CLIENT_ADDRESS, Client, Status, read_version};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};

/// Code generated from `bench/proto/etcd.proto`, a subset of etcd's API.
mod v3 {
    #![allow(missing_docs, unreachable_pub, dead_code, clippy::all, rustdoc::all)]
    include!("generated/etcdserverpb.rs");
}

/// Index of the peer address among a server's addresses.
const PEER_ADDRESS: usize = 1;

#[derive(Debug)]
pub(crate) struct Etcd {
    pub(crate) program: PathBuf,
}

#[async_trait]
impl Backend for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn version(&self) -> Result<String> {
        read_version(&self.program, "etcd Version:")
    }

    fn durability(&self) -> &'static str {
        "the lease and key, on a quorum; keepalives stay in memory"
    }

    /// Each server has a client address and a peer address.
    fn addresses_per_server(&self) -> usize {
        2
    }

    fn command(
        &self,
        index: usize,
        addresses: &[Vec<SocketAddr>],
        data_dir: &Path,
    ) -> Result<Command> {
        let name = |index: usize| format!("etcd-{}", index + 1);
        let members: Vec<String> = addresses
            .iter()
            .enumerate()
            .map(|(index, server)| format!("{}=http://{}", name(index), server[PEER_ADDRESS]))
            .collect();
        let client = format!("http://{}", addresses[index][CLIENT_ADDRESS]);
        let peer = format!("http://{}", addresses[index][PEER_ADDRESS]);

        let mut command = Command::new(&self.program);
        command
            .args(["--name", &name(index)])
            .arg("--data-dir")
            .arg(data_dir.join("data"))
            .args(["--listen-client-urls", &client])
            .args(["--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &members.join(",")])
            .args(["--log-level", "error", "--logger", "zap"]);
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        let Ok(channels) = connect_single(address, None).await else {
            return false;
        };
        let request = v3::RangeRequest {
            key: "any".into(),
            ..v3::RangeRequest::default()
        };
        let mut client = v3::kv_client::KvClient::new(channels.get(0));
        client.range(request).await.is_ok()
    }

    async fn status(&self, address: SocketAddr) -> Result<Status> {
        let channel = connect_single(address, None).await?.get(0);
        let mut client = v3::maintenance_client::MaintenanceClient::new(channel);
        let status = client
            .status(v3::StatusRequest::default())
            .await
            .map_err(Error::call("get server status"))?
            .into_inner();

        let id = status.header.map(|header| header.member_id);
        Ok(Status {
            is_leader: id == Some(status.leader),
            term: status.raft_term,
            log_index: status.raft_index,
        })
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(EtcdClient::connect(options).await?))
    }
}
