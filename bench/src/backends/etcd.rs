//! etcd with default settings. An instance is a key with a lease. The name of the service is the
//! prefix of the key.

mod client;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use tonic::async_trait;

use self::client::EtcdClient;
use super::trimtab::single;
use super::{Backend, Client, Status, version_of};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};

/// The generated code of `bench/proto/etcd.proto`, which is a part of etcd's API.
mod v3 {
    #![allow(missing_docs, unreachable_pub, dead_code, clippy::all, rustdoc::all)]
    include!("generated/etcdserverpb.rs");
}

/// etcd servers.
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
        version_of(&self.program, "etcd Version:")
    }

    fn durability(&self) -> &'static str {
        "lease and key, each on the disks of a majority. Keepalives are in memory"
    }

    /// The first address is for clients. The second address is for the other servers.
    fn addresses_per_server(&self) -> usize {
        2
    }

    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], data: &Path) -> Result<Command> {
        let name = |index: usize| format!("etcd-{}", index + 1);
        let members: Vec<String> = addresses
            .iter()
            .enumerate()
            .map(|(index, server)| format!("{}=http://{}", name(index), server[1]))
            .collect();
        let [client, peer] = [0, 1].map(|at| format!("http://{}", addresses[index][at]));
        let mut command = Command::new(&self.program);
        command
            .args(["--name", &name(index)])
            .arg("--data-dir")
            .arg(data.join("data"))
            .args(["--listen-client-urls", &client])
            .args(["--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &members.join(",")])
            .args(["--log-level", "error", "--logger", "zap"]);
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        let Ok(channels) = single(address, None).await else {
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
        let channel = single(address, None).await?.get(0);
        let mut client = v3::maintenance_client::MaintenanceClient::new(channel);
        let status = client.status(v3::StatusRequest::default()).await;
        let status = status.map_err(Error::call("getting the status"))?;
        let status = status.into_inner();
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
