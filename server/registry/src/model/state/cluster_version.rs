//! The cluster version. It decides which commands and fields replicas may write
//! to the log.
//!
//! Replicas of several releases form one cluster during an upgrade. An older release ignores fields
//! that it does not know, and cannot apply commands that it does not know. So the cluster has a
//! version, which is part of the replicated state. When an operator finalizes an upgrade,
//! [`Command::SetClusterVersion`] raises it, and older releases refuse to start from then on.
//!
//! To add a command or a field, increment [`SUPPORTED`], unless it was incremented since the last
//! release. Return the new version from [`Command::cluster_version`]. Check
//! [`Registry::cluster_version`] where an existing command is applied in a new way, or where older
//! releases would misunderstand a message from another replica.
//! `tests/system/upgrade/next_release.rs` has an example of a new command and a new field.

use crate::model::command::Command;
use crate::model::outcome::Outcome;
use crate::model::outcome::Output;
use crate::model::rejection::Rejection;
use crate::model::state::Registry;

/// The highest cluster version that this release supports.
pub const SUPPORTED: u32 = 1;

/// The version of a new cluster. Its founders may be running different releases.
pub(crate) const FIRST: u32 = 1;

impl Command {
    /// The lowest cluster version in which this command may be written to the log.
    pub fn cluster_version(&self) -> u32 {
        FIRST
    }
}

impl Registry {
    /// The version of the cluster.
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    /// Checks that a command may be written to the log.
    ///
    /// # Errors
    /// Some replicas may not be able to apply the command.
    pub fn check_cluster_version(&self, command: &Command) -> Result<(), Rejection> {
        let needed = command.cluster_version();
        let current = self.cluster_version;
        if needed <= current {
            Ok(())
        } else {
            Err(Rejection::ClusterVersion { needed, current })
        }
    }

    /// Raises the cluster version. Never lowers it, because the log may have
    /// entries of the current version.
    pub(crate) fn set_cluster_version(&mut self, version: u32) -> Output {
        self.cluster_version = self.cluster_version.max(version);
        Output::without_events(Outcome::ClusterVersion(self.cluster_version))
    }
}
