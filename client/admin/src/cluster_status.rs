//! The state of the registry and its replicas.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::mass_expiry::MassExpiry;
use crate::serde_helpers;

/// The Raft role of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// It follows the leader.
    Follower,
    /// It is a candidate in an election.
    Candidate,
    /// It is the leader.
    Leader,
    /// Not known, for example because the replica cannot be reached.
    Unknown,
}

impl fmt::Display for ReplicaRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Unknown => "unknown",
        })
    }
}

/// The state of the registry.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterStatus {
    /// The id of the leader; `None` if there is none.
    pub leader_id: Option<u64>,
    /// Whether writes can be committed.
    pub has_quorum: bool,
    /// The replica that answered.
    pub answered_by: u64,
    /// Whether that replica has no leader. The list of replicas and the changes may then be old.
    pub possibly_stale: bool,
    /// The version of the log format that the replicas write. It rises when all replicas run a
    /// release that supports the next version.
    pub cluster_version: u32,
    /// All members, sorted by id.
    pub replicas: Vec<ReplicaStatus>,
    /// The alarms.
    pub alarms: Vec<String>,
    /// The last 100 changes that belong to no service, newest first.
    pub changes: Vec<ClusterChange>,
}

/// A change of the replicas or of revoked identities, or the end of services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterChange {
    /// The revision at which it took effect.
    pub revision: u64,
    /// The change.
    pub what: String,
    /// The time, by the clock of the leader.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub at: Option<SystemTime>,
    /// The actor, as the client named it.
    pub actor: String,
    /// The identity that the certificate of the client proved; `None` without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The reason.
    pub reason: String,
}

/// One replica. If it cannot be reached, only `id`, `address` and `error` are set.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ReplicaStatus {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
    /// Whether it answered.
    pub reachable: bool,
    /// Its Raft role.
    pub role: ReplicaRole,
    /// Whether it is a learner: it has no vote, but serves reads and watches.
    pub is_learner: bool,
    /// Its term.
    pub term: u64,
    /// The commit index.
    pub commit_index: u64,
    /// The applied index.
    pub applied_index: u64,
    /// The number of committed entries that it has not applied.
    pub lag: u64,
    /// The log index of its newest snapshot.
    pub snapshot_index: u64,
    /// The time of its newest snapshot; `None`: none since it started.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub snapshot_time: Option<SystemTime>,
    /// The size of its newest snapshot.
    pub snapshot_bytes: u64,
    /// The size of its log and snapshot on disk.
    pub data_bytes: u64,
    /// The free space on its disk, if known.
    pub disk_free_bytes: Option<u64>,
    /// The disk error that keeps it out of Raft; empty if there is none.
    pub halted: String,
    /// Whether it has caught up since it started. It answers requests only after that.
    pub caught_up: bool,
    /// The number of services.
    pub services: u32,
    /// The number of instances.
    pub instances: u32,
    /// The number of callers connected to it.
    pub watchers: u32,
    /// The number of processes that send keepalives to it.
    pub keepalive_streams: u32,
    /// Time since it started.
    #[serde(rename = "uptime_ms", serialize_with = "serde_helpers::milliseconds")]
    pub uptime: Duration,
    /// Its version.
    pub version: String,
    /// The address for xDS; empty if it is off.
    pub xds_address: String,
    /// The address for DNS; empty if it is off.
    pub dns_address: String,
    /// The number of its connections.
    pub connections: u64,
    /// The connection limit.
    pub connections_max: u64,
    /// Members that did not answer this replica's requests for 5 seconds.
    pub unanswered_by: Vec<u64>,
    /// The error, if it could not be reached.
    pub error: String,
    /// The number of leases.
    pub leases: u64,
    /// The number of SUSPECT instances.
    pub suspect: u64,
    /// When its certificate ends; `None`: it uses no TLS.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "serde_helpers::timestamp"
    )]
    pub certificate_ends: Option<SystemTime>,
    /// Whether other machines can connect to it without TLS. Then they have all rights.
    pub accepts_plain_text: bool,
    /// Active mass-expiry protection, if it is the leader. The largest come first, and the list may
    /// be incomplete.
    pub mass_expiries: Vec<MassExpiry>,
}
