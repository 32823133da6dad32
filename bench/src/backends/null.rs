//! The null backend, which serves Trimtab's API with canned responses to measure the RPC stack's
//! overhead.

mod server;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use clap::Args;
use tonic::async_trait;

use super::trimtab::{self, client::TrimtabClient};
use super::{Backend, CLIENT_ADDRESS, Client};
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};

#[derive(Debug)]
pub(crate) struct Null;

#[derive(Debug, Args)]
pub(crate) struct NullArgs {
    /// Address to listen on
    #[arg(long)]
    listen: SocketAddr,
}

/// Runs the null server until the process exits.
pub(crate) async fn serve(args: &NullArgs) -> Result<()> {
    server::serve(args.listen).await
}

#[async_trait]
impl Backend for Null {
    fn name(&self) -> &'static str {
        "null"
    }

    fn version(&self) -> Result<String> {
        Ok("tonic 0.14, with canned Trimtab responses".to_owned())
    }

    fn durability(&self) -> &'static str {
        "nothing"
    }

    fn command(&self, index: usize, addresses: &[Vec<SocketAddr>], _: &Path) -> Result<Command> {
        let program = std::env::current_exe().map_err(Error::io("locate this executable"))?;
        let mut command = Command::new(program);
        command.args([
            "null",
            "--listen",
            &addresses[index][CLIENT_ADDRESS].to_string(),
        ]);
        Ok(command)
    }

    async fn is_ready(&self, address: SocketAddr) -> bool {
        trimtab::is_responsive(address, None).await
    }

    async fn connect(&self, options: &ConnectionOptions) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(TrimtabClient::connect(options).await?))
    }
}
