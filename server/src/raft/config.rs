//! Raft node configuration.

use std::time::Duration;

use raft::{Config, ReadOnlyOption};
use trimtab_registry::replica::ReplicaId;

use crate::raft::storage::records::Identity;

/// The default and minimum `--election-timeout`.
pub const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum total size of the entries in one message. The transport's own size limit is higher,
/// leaving room for one more maximum-size entry.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of unacknowledged messages per follower. These are resent if the connection
/// breaks.
const MESSAGES_IN_FLIGHT_MAX: usize = 256;

/// Maximum total size of uncommitted proposals, which bounds a leader's memory use after quorum
/// loss.
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;

/// Maximum total size of the entries applied per round, so that a long replay doesn't starve
/// heartbeats.
const APPLIED_PER_ROUND_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    pub id: ReplicaId,
    pub disk_id: u64,
    /// A random number, generated on startup, that identifies this process's proposals.
    pub incarnation: u64,
    pub tick_interval: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Base election timeout in ticks. The actual timeout is randomized between one and two times
    /// this value.
    pub election_ticks: usize,
    /// Number of entries to apply between snapshots.
    pub snapshot_count: u64,
    /// Number of entries to keep in the log even though a snapshot covers them. They let a slightly
    /// lagging follower catch up without receiving the snapshot.
    pub trailing_entries: u64,
}

impl ReplicaConfig {
    /// Returns the default configuration.
    ///
    /// A tick is 50 ms. Heartbeats are sent every 2 ticks, and the election timeout is 10 to 20
    /// ticks. A snapshot is taken every 10,000 entries, and the last 2,000 entries stay in the log.
    pub fn new(identity: Identity, incarnation: u64) -> Self {
        Self {
            id: identity.replica(),
            disk_id: identity.disk_id,
            incarnation,
            tick_interval: TICK_INTERVAL,
            heartbeat_ticks: 2,
            election_ticks: ticks_in(DEFAULT_ELECTION_TIMEOUT),
            snapshot_count: 10_000,
            trailing_entries: 2_000,
        }
    }
}

/// Converts a duration to 50 ms ticks, rounding down.
pub const fn ticks_in(duration: Duration) -> usize {
    (duration.as_millis() / TICK_INTERVAL.as_millis()) as usize
}

/// Returns the `raft` crate's configuration for a replica that has applied entries up to `applied`.
pub(super) fn raft_config(config: &ReplicaConfig, applied: u64) -> Config {
    Config {
        id: config.id.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        // Confirm every read with a quorum. Lease-based reads rely on ticks, which stop while a
        // process is paused, so a deposed leader could return stale data.
        read_only_option: ReadOnlyOption::Safe,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: APPLIED_PER_ROUND_BYTES_MAX,
        ..Config::default()
    }
}
