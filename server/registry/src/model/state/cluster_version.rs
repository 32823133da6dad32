//! The cluster version, which gates the commands and fields that may be written to the log.
//!
//! During an upgrade, replicas run different releases. Older ones ignore unknown fields and can't
//! apply unknown commands, so new features stay disabled until an operator finalizes the upgrade.
//! [`Command::SetClusterVersion`] then raises the replicated version, after which older releases
//! refuse to start.
//!
//! To add a command or field:
//!
//! 1. Increment [`SUPPORTED`], unless that has already been done since the last release.
//! 2. Return the new version from [`Command::cluster_version`].
//! 3. Check [`Registry::cluster_version`] wherever an existing command's behavior changes, or an
//!    older release could misinterpret a peer message.
//!
//! See `tests/system/upgrade/next_release.rs` for an example of each.

use crate::model::command::Command;
use crate::model::outcome::Outcome;
use crate::model::outcome::Output;
use crate::model::rejection::Rejection;
use crate::model::state::Registry;

/// The highest cluster version that this release supports.
pub const SUPPORTED: u32 = 1;

/// The version of a new cluster. Clusters always start at the lowest version, because their initial
/// replicas may run different releases.
pub(crate) const FIRST: u32 = 1;

impl Command {
    /// Returns the minimum cluster version that this command requires.
    pub fn cluster_version(&self) -> u32 {
        FIRST
    }
}

impl Registry {
    /// Returns the current cluster version.
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    /// Checks that every replica is able to apply `command`.
    ///
    /// # Errors
    ///
    /// Fails if the command requires a newer cluster version.
    pub fn check_cluster_version(&self, command: &Command) -> Result<(), Rejection> {
        let needed = command.cluster_version();
        let current = self.cluster_version;
        if needed <= current {
            Ok(())
        } else {
            Err(Rejection::ClusterVersion { needed, current })
        }
    }

    /// Raises the cluster version.
    ///
    /// The version is never lowered, because the Raft log may already contain entries that require
    /// the current version.
    pub(crate) fn set_cluster_version(&mut self, version: u32) -> Output {
        self.cluster_version = self.cluster_version.max(version);
        Output::without_events(Outcome::ClusterVersion(self.cluster_version))
    }
}
