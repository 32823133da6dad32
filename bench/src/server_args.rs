//! The flags that choose the measured programs and the disk.

use std::path::PathBuf;

use clap::Args;
use tempfile::TempDir;

use crate::backends::etcd::Etcd;
use crate::backends::trimtab::Trimtab;
use crate::error::{Error, Result};
use crate::release_binary;

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// The trimtab to measure [default: a release build of this tree]
    #[arg(long, value_name = "BINARY")]
    trimtab: Option<PathBuf>,
    /// The etcd to compare with
    #[arg(long, value_name = "BINARY", default_value = "etcd")]
    etcd: PathBuf,
    /// Where servers store their data, and so the disk that is measured [default: beside this
    /// program]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl ServerArgs {
    pub(crate) fn trimtab(&self) -> Result<Trimtab> {
        let binary = match &self.trimtab {
            Some(given) => given.clone(),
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

    /// Creates a directory for the data of the servers. It is removed on drop.
    pub(crate) fn create_directory(&self) -> Result<TempDir> {
        let parent = match &self.directory {
            Some(given) => given.clone(),
            None => {
                let own = std::env::current_exe().map_err(Error::io("finding this program"))?;
                own.with_file_name("")
            }
        };
        let directory = tempfile::Builder::new()
            .prefix("trimtab-bench-")
            .tempdir_in(parent);
        directory.map_err(Error::io("creating a directory for data"))
    }
}
