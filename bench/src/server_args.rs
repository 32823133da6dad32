//! Flags that select the server binaries and data directory.

use std::path::PathBuf;

use clap::Args;
use tempfile::TempDir;

use crate::backends::etcd::Etcd;
use crate::backends::trimtab::Trimtab;
use crate::error::{Error, Result};
use crate::release_binary;

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Trimtab binary to benchmark [default: this workspace's release build]
    #[arg(long, value_name = "BINARY")]
    trimtab: Option<PathBuf>,
    /// etcd binary to compare against
    #[arg(long, value_name = "BINARY", default_value = "etcd")]
    etcd: PathBuf,
    /// Directory for server data, which determines the disk under test [default: this executable's
    /// directory]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl ServerArgs {
    pub(crate) fn trimtab(&self) -> Result<Trimtab> {
        let binary = match &self.trimtab {
            Some(path) => path.clone(),
            None => release_binary::find("trimtab")?,
        };
        Ok(Trimtab {
            binary,
            certificates: None,
        })
    }

    pub(crate) fn etcd(&self) -> Etcd {
        Etcd {
            program: self.etcd.clone(),
        }
    }

    /// Creates a temporary directory for server data, deleted on drop.
    pub(crate) fn create_directory(&self) -> Result<TempDir> {
        let parent = match &self.directory {
            Some(path) => path.clone(),
            None => {
                let executable =
                    std::env::current_exe().map_err(Error::io("locate this executable"))?;
                executable.with_file_name("")
            }
        };
        let directory = tempfile::Builder::new()
            .prefix("trimtab-bench-")
            .tempdir_in(parent);
        directory.map_err(Error::io("create a data directory"))
    }
}
