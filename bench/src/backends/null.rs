//! The null server. It has Trimtab's API, but returns constant responses. Its results show the
//! limits of the RPC stack.

mod server;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use clap::Args;
use tonic::async_trait;

use super::trimtab::{self, client::TrimtabClient};
use super::{Backend, Client};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};

#[derive(Debug)]
pub(crate) struct Null;

#[derive(Debug, Args)]
pub(crate) struct NullArgs {
    /// The address to listen on
    #[arg(long)]
    listen: SocketAddr,
}

/// Runs the null server until the process ends.
pub(crate) async fn serve(args: &NullArgs) -> Result<()> {
    server::serve(args.listen).await
}

#[async_trait]
impl Backend for Null {
    fn name(&self) -> &'static str {
        "null"
    }

    fn version(&self) -> Result<String> {
        Ok("tonic 0.14, Trimtab's messages, no work".to_owned())
    }

    fn durability(&self) -> &'static str {
        "nothing: it stores nothing"
    }

    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], _: &Path) -> Result<Command> {
        let program = std::env::current_exe().map_err(Error::io("finding this program"))?;
        let mut command = Command::new(program);
        command.args(["null", "--listen", &addresses[index][0].to_string()]);
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        trimtab::is_responsive(address, None).await
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(TrimtabClient::connect(options).await?))
    }
}
