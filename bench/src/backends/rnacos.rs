//! r-nacos with default settings. The client uses the gRPC API of Nacos 2.
//!
//! Instances are ephemeral: the server removes an instance when the connection that registered it
//! closes.

mod client;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use tonic::async_trait;

use self::client::RnacosClient;
use super::trimtab::single;
use super::{Backend, Client, version_of};
use crate::counting_channel::{Channels, ConnectionOptions};
use crate::error::Result;
use crate::fixtures::Instance;

/// The generated code of `bench/proto/nacos.proto`.
mod proto {
    #![allow(missing_docs, unreachable_pub, dead_code, clippy::all, rustdoc::all)]
    include!("generated/nacos.rs");
}

/// The program `rnacos` on PATH.
#[derive(Debug)]
pub(crate) struct Rnacos;

#[async_trait]
impl Backend for Rnacos {
    fn name(&self) -> &'static str {
        "r-nacos"
    }

    fn version(&self) -> Result<String> {
        version_of("rnacos", "rnacos")
    }

    fn durability(&self) -> &'static str {
        "nothing: instances are in memory, and lost with the process"
    }

    /// The addresses for gRPC, for HTTP and for the web console.
    fn addresses_per_server(&self) -> usize {
        3
    }

    fn starts_one_by_one(&self) -> bool {
        true
    }

    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], data: &Path) -> Result<Command> {
        let [grpc, http, console] = [0, 1, 2].map(|at| addresses[index][at]);
        let mut command = Command::new("rnacos");
        command
            // rnacos reads a settings file from its working directory.
            .current_dir(data)
            .env("RNACOS_SDK_HOST", "127.0.0.1")
            .env("RNACOS_HTTP_PORT", http.port().to_string())
            .env("RNACOS_GRPC_PORT", grpc.port().to_string())
            .env("RNACOS_HTTP_CONSOLE_PORT", console.port().to_string())
            .env("RNACOS_DATA_DIR", data)
            .env("RNACOS_RAFT_NODE_ID", (index + 1).to_string())
            .env("RNACOS_RAFT_NODE_ADDR", grpc.to_string());
        match index {
            0 => command.env("RNACOS_RAFT_AUTO_INIT", "true"),
            _ => command.env("RNACOS_RAFT_JOIN_ADDR", addresses[0][0].to_string()),
        };
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        let register = async {
            let client = RnacosClient::open(single(address, None).await?, 1).await?;
            let instance = Instance::new("ready", usize::from(address.port()));
            client.register_instance(0, &instance).await
        };
        register.await.is_ok()
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        let channels = Channels::open(options).await?;
        let client = RnacosClient::open(channels, options.connections).await?;
        Ok(Arc::new(client))
    }
}
