//! Summarizes a snapshot file or a stopped replica's data directory.

use std::fmt::Write as _;

use serde::Serialize;
use trimtab_proto::internal::v1::{SnapshotFileHeader, SnapshotFileSource};
use trimtab_registry::plural::pluralize;
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::raft::backup::data_dir::{Damage, StoppedReplica};
use trimtab_server::raft::backup::file::SnapshotFile;
use trimtab_server::raft::backup::summary::summarize;
use trimtab_server::raft::entry::State;

use crate::output::format::{format_count, format_time};

/// Printable summary of a saved registry state.
#[derive(Debug, Serialize)]
pub(super) struct SnapshotInfo {
    path: String,
    source: Source,
    cluster_id: String,
    /// ID of the replica that the state came from.
    replica: u64,
    index: u64,
    term: u64,
    /// Number of log entries in this state that may be uncommitted, because the replica hadn't
    /// learned of their commit.
    unconfirmed_entries: u64,
    /// Highest index that the replica knew to be committed. Only set for data directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot_index: Option<u64>,
    /// When the snapshot was saved. Like `version` and `bytes`, only set for snapshot files.
    #[serde(skip_serializing_if = "Option::is_none")]
    saved_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    members: Vec<Member>,
    services: u64,
    groups: u64,
    instances: u64,
    /// Describes any damaged file in the data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<String>,
}

/// Where a saved state came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Quorum,
    Replica,
    Directory,
    DamagedDirectory,
    Unknown,
}

#[derive(Debug, Serialize)]
struct Member {
    id: u64,
    address: String,
}

impl SnapshotInfo {
    pub(super) fn from_file(path: String, snapshot: &SnapshotFile) -> Self {
        let header = &snapshot.header;
        Self {
            saved_at: Some(format_time(header.saved_at_ms / 1_000)),
            version: Some(header.version.clone()),
            bytes: Some(snapshot.bytes),
            ..Self::from_state(path, header, &snapshot.state)
        }
    }

    pub(super) fn from_directory(path: String, directory: &StoppedReplica) -> Self {
        Self {
            commit_index: Some(directory.commit),
            snapshot_index: Some(directory.snapshot.index),
            ..Self::from_state(
                path,
                &directory.header(Timestamp::UNIX_EPOCH),
                &directory.state,
            )
        }
        .with_damage(directory.damage.as_ref())
    }

    /// Records any damage found in the source data directory.
    pub(super) fn with_damage(self, damage: Option<&Damage>) -> Self {
        let text =
            |damage: &Damage| format!("{} is damaged ({})", damage.path.display(), damage.reason);
        Self {
            damage: damage.map(text),
            ..self
        }
    }

    fn from_state(path: String, header: &SnapshotFileHeader, state: &State) -> Self {
        let source = match header.source() {
            SnapshotFileSource::Quorum => Source::Quorum,
            SnapshotFileSource::Replica => Source::Replica,
            SnapshotFileSource::Directory => Source::Directory,
            SnapshotFileSource::DamagedDirectory => Source::DamagedDirectory,
            SnapshotFileSource::Unspecified => Source::Unknown,
        };

        let members = state.membership.iter().map(|(id, member)| Member {
            id: id.0,
            address: member.address.clone(),
        });
        let counts = summarize(&state.registry);
        let applied = state.registry.applied();

        Self {
            path,
            source,
            cluster_id: format!("{:016x}", header.cluster_id),
            replica: header.saved_by,
            index: applied.index,
            term: applied.term,
            unconfirmed_entries: header.unconfirmed_entries,
            commit_index: None,
            snapshot_index: None,
            saved_at: None,
            version: None,
            bytes: None,
            members: members.collect(),
            services: counts.services,
            groups: counts.groups,
            instances: counts.instances,
            damage: None,
        }
    }

    /// Returns warnings if the state may be missing changes or include uncommitted ones.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(damage) = &self.damage {
            warnings.push(format!(
                "{damage}: a replica cannot start from this directory"
            ));
        }

        let unconfirmed = self.unconfirmed_entries;
        if self.source == Source::DamagedDirectory {
            warnings.push(format!(
                "the log is damaged after entry {}, so later changes are missing",
                self.index
            ));
        } else if self.source == Source::Replica {
            warnings.push(
                "this state was saved without a quorum, so the latest changes may be missing"
                    .to_owned(),
            );
        } else if unconfirmed > 0 {
            warnings.push(format!(
                "{} at the end of the log {} unconfirmed when the replica stopped but {} \
                 included, so a change with an unknown outcome may be in effect",
                format_entry_count(unconfirmed),
                if unconfirmed == 1 { "was" } else { "were" },
                if unconfirmed == 1 { "is" } else { "are" },
            ));
        }
        warnings
    }

    /// Summarizes the contents, such as `2 services, 3 groups, 120 instances`.
    pub(super) fn contents(&self) -> String {
        contents(self.services, self.groups, self.instances)
    }

    /// Renders the summary with one field per line.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "{name:<14}{value}");
        };

        let description = match self.source {
            Source::Quorum => "snapshot of a running registry, confirmed by a quorum",
            Source::Replica => "snapshot of a running replica without a quorum",
            _ if self.bytes.is_some() => "snapshot of a stopped replica's data directory",
            Source::Directory | Source::DamagedDirectory | Source::Unknown => {
                "data directory of a stopped replica"
            }
        };
        line("path", &self.path);
        line("type", description);
        line("cluster", &self.cluster_id);
        line("replica", &self.replica.to_string());
        let last = format!("index {}, term {}", self.index, self.term);
        line("last entry", &last);

        if let Some(commit) = self.commit_index {
            line(
                "committed",
                &format!("up to index {commit}, as far as this replica knows"),
            );
        }
        if self.source == Source::Directory {
            line("unconfirmed", &format_entry_count(self.unconfirmed_entries));
        }
        if let (Some(at), Some(version)) = (&self.saved_at, &self.version) {
            line("saved", &format!("{at} by trimtab {version}"));
        }
        if let Some(bytes) = self.bytes {
            line("size", &format!("{} bytes", format_count(bytes)));
        }

        let members: Vec<String> = self
            .members
            .iter()
            .map(|member| format!("{}={}", member.id, member.address))
            .collect();
        let members = members.join(", ");
        match self.snapshot_index {
            // The member list is only current as of this index. Later membership changes are in the
            // Raft log and aren't shown.
            Some(index) => line("members", &format!("{members} (as of index {index})")),
            None => line("members", &members),
        }

        line("contents", &self.contents());
        text
    }
}

/// Formats counts, for example `2 services, 3 groups, 120 instances`.
pub(super) fn contents(services: u64, groups: u64, instances: u64) -> String {
    let parts = [
        pluralize(format_count(services), "service"),
        pluralize(format_count(groups), "group"),
        pluralize(format_count(instances), "instance"),
    ];
    parts.join(", ")
}

fn format_entry_count(number: u64) -> String {
    match number {
        1 => "1 entry".to_owned(),
        number => format!("{} entries", format_count(number)),
    }
}
