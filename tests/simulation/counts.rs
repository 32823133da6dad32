//! Event counters that show what the runs exercised.

/// Counters for one run, or totals across several.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) events: u64,
    pub(crate) messages: u64,
    pub(crate) lost: u64,
    pub(crate) crashes: u64,
    pub(crate) disk_errors: u64,
    pub(crate) bit_flips: u64,
    /// Replicas that stopped because of a flipped bit.
    pub(crate) corruption_exits: u64,
    /// Replicas that silently lost synced data because of a flipped bit.
    pub(crate) truncated_logs: u64,
    pub(crate) pauses: u64,
    pub(crate) blocked_disks: u64,
    pub(crate) partitions: u64,
    pub(crate) transfers: u64,
    pub(crate) snapshots_sent: u64,
    pub(crate) applied: u64,
    pub(crate) terms: u64,
    pub(crate) operations: u64,
    /// Reads that were checked against the commit index.
    pub(crate) reads: u64,
    pub(crate) unanswered: u64,
    pub(crate) undecided: u64,
    pub(crate) expired: u64,
    pub(crate) zone_partitions: u64,
    /// Instances that a rolling update replaced.
    pub(crate) rolled: u64,
    /// Addresses that a new process reused after an instance died.
    pub(crate) reused: u64,
    /// Requests that reached the wrong process because of address reuse.
    pub(crate) misdirected: u64,
    pub(crate) views: u64,
    pub(crate) deltas: u64,
    /// Deltas that were deliberately corrupted before reaching the caller.
    pub(crate) corrupted_deltas: u64,
    pub(crate) rivals: u64,
    /// False reports that a peer replica's process had exited.
    pub(crate) false_exit_reports: u64,
    pub(crate) stops: u64,
    pub(crate) flows: u64,
    pub(crate) acks: u64,
    pub(crate) requests: u64,
    pub(crate) waits: u64,
    pub(crate) requests_lost: u64,
    /// Requests that received an error response and weren't retried.
    pub(crate) requests_failed: u64,
    pub(crate) retries: u64,
    /// Times that errors or latency were injected into an instance or release.
    pub(crate) degradations: u64,
    pub(crate) switches: u64,
    /// View updates after which a caller retained a removed instance.
    pub(crate) shrinks: u64,
    /// Times that a caller replaced a lost registry's view with one from the new registry.
    pub(crate) moved: u64,
    pub(crate) members_added: u64,
    pub(crate) members_promoted: u64,
    /// Promotions that replaced another voter.
    pub(crate) members_replaced: u64,
    pub(crate) members_removed: u64,
    /// Replicas that shut down after learning of their removal.
    pub(crate) members_gone: u64,
    pub(crate) disks_lost: u64,
    pub(crate) rollouts: u64,
    /// Rollouts that the leader advanced past their last step.
    pub(crate) shipped: u64,
    /// Rollbacks triggered by canary analysis, including trial rollbacks.
    pub(crate) rolled_back_releases: u64,
    pub(crate) steps_back: u64,
    /// Rollout moves that reached the log in a later term than they were decided in.
    pub(crate) late_moves: u64,
    /// The checksum of all events.
    pub(crate) trace: u64,
}

impl Counts {
    /// Adds the counters of another run.
    pub(crate) fn add(&mut self, other: &Counts) {
        self.events += other.events;
        self.messages += other.messages;
        self.lost += other.lost;
        self.crashes += other.crashes;
        self.disk_errors += other.disk_errors;
        self.bit_flips += other.bit_flips;
        self.corruption_exits += other.corruption_exits;
        self.truncated_logs += other.truncated_logs;
        self.pauses += other.pauses;
        self.blocked_disks += other.blocked_disks;
        self.partitions += other.partitions;
        self.transfers += other.transfers;
        self.snapshots_sent += other.snapshots_sent;
        self.applied += other.applied;
        self.terms += other.terms;
        self.operations += other.operations;
        self.reads += other.reads;
        self.unanswered += other.unanswered;
        self.undecided += other.undecided;
        self.expired += other.expired;
        self.zone_partitions += other.zone_partitions;
        self.rolled += other.rolled;
        self.reused += other.reused;
        self.misdirected += other.misdirected;
        self.views += other.views;
        self.deltas += other.deltas;
        self.corrupted_deltas += other.corrupted_deltas;
        self.rivals += other.rivals;
        self.false_exit_reports += other.false_exit_reports;
        self.stops += other.stops;
        self.flows += other.flows;
        self.acks += other.acks;
        self.requests += other.requests;
        self.waits += other.waits;
        self.requests_lost += other.requests_lost;
        self.requests_failed += other.requests_failed;
        self.retries += other.retries;
        self.degradations += other.degradations;
        self.switches += other.switches;
        self.shrinks += other.shrinks;
        self.moved += other.moved;
        self.members_added += other.members_added;
        self.members_promoted += other.members_promoted;
        self.members_replaced += other.members_replaced;
        self.members_removed += other.members_removed;
        self.members_gone += other.members_gone;
        self.disks_lost += other.disks_lost;
        self.rollouts += other.rollouts;
        self.shipped += other.shipped;
        self.rolled_back_releases += other.rolled_back_releases;
        self.steps_back += other.steps_back;
        self.late_moves += other.late_moves;
        self.trace ^= other.trace;
    }
}
