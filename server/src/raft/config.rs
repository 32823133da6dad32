//! The settings of a Raft node.

use std::time::Duration;

use raft::{Config, ReadOnlyOption};
use trimtab_registry::replica::ReplicaId;

use crate::raft::storage::records::Identity;

/// The default of `--election-timeout`, which is also its minimum.
pub const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum size of the entries in one message, in bytes. The limit of the transport leaves room for
/// one more entry of the largest size.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of unanswered messages to one follower. After a broken connection they are sent
/// again.
const MESSAGES_IN_FLIGHT_MAX: usize = 256;

/// Maximum size of accepted and uncommitted proposals, in bytes. It bounds the memory of a leader
/// without a quorum.
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;

/// Maximum size of the entries applied in one round, in bytes. A long replay must leave time for
/// heartbeats.
const APPLIED_PER_ROUND_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    pub id: ReplicaId,
    pub disk_id: u64,
    /// Identifies the proposals of this process: a random number that is generated at each start.
    pub incarnation: u64,
    pub tick_interval: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks without a leader after which an election may begin. It begins before twice as many
    /// have passed.
    pub election_ticks: usize,
    /// Entries applied between two snapshots.
    pub snapshot_count: u64,
    /// Entries kept before a snapshot for followers that are a little behind.
    pub trailing_entries: u64,
}

impl ReplicaConfig {
    /// Defaults: ticks of 50 ms, a heartbeat every 2, an election after 10 to 20, and a snapshot
    /// every 10,000 entries that keeps the last 2,000.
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

/// The number of whole ticks of 50 ms in a duration.
pub const fn ticks_in(duration: Duration) -> usize {
    (duration.as_millis() / TICK_INTERVAL.as_millis()) as usize
}

/// The configuration of the `raft` crate for a replica that has applied entries up to `applied`.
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
        // A quorum confirms each read. Lease-based reads count ticks, and ticks stop while a
        // process is paused, so a leader that was replaced meanwhile would return stale data.
        read_only_option: ReadOnlyOption::Safe,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: APPLIED_PER_ROUND_BYTES_MAX,
        ..Config::default()
    }
}
