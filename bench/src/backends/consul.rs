//! Consul servers, with the Raft timing that its guide recommends for production.
//!
//! Instances are written to the catalog of the servers, as the agents of a fleet do it. Keepalives
//! and watches are not compared. Agents handle the first, and each watcher would need a connection.

mod client;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use tonic::async_trait;

use self::client::ConsulClient;
use super::{Backend, Client, Status, version_of};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};

/// The program `consul` on PATH.
#[derive(Debug)]
pub(crate) struct Consul;

#[async_trait]
impl Backend for Consul {
    fn name(&self) -> &'static str {
        "consul"
    }

    fn version(&self) -> Result<String> {
        version_of("consul", "Consul v")
    }

    fn durability(&self) -> &'static str {
        "node, service and check, on the disks of a majority"
    }

    /// The addresses for HTTP, for Raft and for gossip.
    fn addresses_per_server(&self) -> usize {
        3
    }

    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], data: &Path) -> Result<Command> {
        let [http, raft, gossip] = [0, 1, 2].map(|at| addresses[index][at].port());
        let members = addresses.iter().map(|server| server[2].to_string());
        let config = json!({
            "server": true,
            "node_name": format!("consul-{}", index + 1),
            "data_dir": data.join("data"),
            "bind_addr": "127.0.0.1",
            "ports": { "http": http, "server": raft, "serf_lan": gossip, "serf_wan": -1, "dns": -1 },
            "bootstrap_expect": addresses.len(),
            "retry_join": members.collect::<Vec<_>>(),
            "retry_interval": "100ms",
            "performance": { "raft_multiplier": 1 },
            // All requests come from one host, and each one in flight has a connection.
            "limits": { "http_max_conns_per_client": 2_000 },
            "disable_update_check": true,
            "log_level": "error",
        });
        let path = data.join("config.json");
        let written = std::fs::write(&path, config.to_string());
        written.map_err(Error::io("writing the settings of Consul"))?;
        let mut command = Command::new("consul");
        command.args(["agent", "-config-file"]).arg(path);
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        let client = ConsulClient::new(&[address]);
        client.get(0, "/v1/catalog/services").await.is_ok()
    }

    async fn status(&self, address: SocketAddr) -> Result<Status> {
        let client = ConsulClient::new(&[address]);
        let agent = serde_json::from_slice(&client.get(0, "/v1/agent/self").await?);
        let agent: Value = agent.map_err(Error::other("decoding the status"))?;
        let raft = &agent["Stats"]["raft"];
        let number = |name: &str| {
            let number = raft[name].as_str().unwrap_or_default().parse();
            number.map_err(Error::other("decoding the status"))
        };
        Ok(Status {
            is_leader: raft["state"] == "Leader",
            term: number("term")?,
            log_index: number("last_log_index")?,
        })
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(ConsulClient::new(&options.addresses)))
    }
}
