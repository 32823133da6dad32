//! Deliberate bugs that the harness injects to verify that the checks catch them.

/// A plausible registry or client bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// Writes are acknowledged immediately but only persisted along with the next write.
    AcknowledgeBeforeSync,
    /// Entries that overwrite a conflicting log suffix aren't persisted.
    LostTruncation,
    /// Views are published from entries that are not committed.
    PublishBeforeCommit,
    /// Linearizable reads are served from local state without consulting the leader.
    ReadWithoutBarrier,
    /// A replica that loses its leader fails its pending proposals, even though the next leader may
    /// commit them.
    UnknownIsFailed,
    /// A new leader grants no grace period, so time from before its election counts against leases.
    NoGrace,
    /// Time that the leader spends paused counts against leases.
    PausesCount,
    /// A formerly suspect instance is expired even though its keepalives have resumed.
    UnfencedExpiry,
    /// Votes aren't persisted.
    ForgottenVote,
    /// The leader doesn't track one in four leases, so they can't be renewed.
    UntrackedLeases,
    /// All processes register with the same process id.
    SharedProcessId,
    /// Leases never expire.
    LeasesNeverExpire,
    /// A replica serves watches before it has caught up.
    ServesBeforeCaughtUp,
    /// Ack collection ignores callers on other replicas.
    AcksOfOneReplica,
    /// A caller accepts an older view after switching replicas.
    CallerAcceptsOlderView,
    /// A caller does not notice that its stream is gone.
    CallerMissesDisconnect,
    /// A caller uses the instances of a new view, but keeps the old route.
    KeepsOldRoute,
    /// A caller applies deltas without checking their base revision.
    DeltaOnWrongBase,
    /// A caller acks a view before routing with it.
    AckBeforeSwap,
    /// A caller misses disconnects and keeps routing to a group with no connections left.
    ConnectionLossUnnoticed,
    /// A caller skips turns in the group rotation.
    TurnsSkipped,
    /// Replicas don't verify each other's disk IDs, so one that lost its data can vote twice.
    DisksUnchecked,
    /// A caller keeps sending requests to ejected instances.
    EjectionIgnored,
    /// A caller queues requests instead of falling back to a dark group with ready instances.
    DarkGroupsUnused,
    /// A caller compares a lost registry's revisions with its replacement's.
    ClusterIdIgnored,
    /// Instances do not report the route that they received from a lost registry.
    RouteNotReported,
    /// Canary analysis double-counts the requests in every fourth interval.
    IntervalCountsTwice,
    /// A rollout move carries the term it was proposed in instead of the term it was decided in.
    MoveWithoutTerm,
    /// A replica with a stalled disk considers itself up to date.
    BlockedDiskUnnoticed,
}

impl PlantedBug {
    /// Returns whether the bug only manifests after registry data loss.
    pub(crate) fn needs_lost_registry(self) -> bool {
        matches!(self, Self::ClusterIdIgnored | Self::RouteNotReported)
    }

    /// Returns whether the bug only manifests during rollouts.
    pub(crate) fn needs_rollouts(self) -> bool {
        matches!(self, Self::IntervalCountsTwice | Self::MoveWithoutTerm)
    }

    /// Returns a substring of the error from the check that must catch this bug.
    pub(crate) fn check(self) -> &'static str {
        match self {
            Self::AcknowledgeBeforeSync | Self::LostTruncation => {
                "replicas applied different entries"
            }
            Self::PublishBeforeCommit => "doesn't match the log",
            Self::ReadWithoutBarrier | Self::UnknownIsFailed => "is not linearizable",
            Self::NoGrace | Self::PausesCount | Self::UnfencedExpiry => {
                "a live instance was removed"
            }
            Self::ForgottenVote | Self::DisksUnchecked => "both leaders in term",
            Self::UntrackedLeases => "that its lease is lost",
            Self::SharedProcessId => "a SUSPECT instance has the address of a newer one",
            Self::LeasesNeverExpire => "exited but is still registered",
            Self::ServesBeforeCaughtUp => "which started after revision",
            Self::AcksOfOneReplica => "acks were reported complete",
            Self::CallerAcceptsOlderView => "regressed from revision",
            Self::CallerMissesDisconnect => "did not converge",
            Self::KeepsOldRoute => "has the wrong weights for",
            Self::DeltaOnWrongBase | Self::EjectionIgnored => "not one of",
            Self::AckBeforeSwap => "while still routing with",
            Self::ConnectionLossUnnoticed | Self::DarkGroupsUnused => "nothing was picked",
            Self::TurnsSkipped => "its share is",
            Self::ClusterIdIgnored => "a revision of the lost registry",
            Self::RouteNotReported => "before the data loss",
            Self::IntervalCountsTwice => "requests were analyzed",
            Self::MoveWithoutTerm => "a move was applied in a later term",
            Self::BlockedDiskUnnoticed => "despite a blocked disk",
        }
    }

    /// Every planted bug with its seed budget, which is several times the average needed to find
    /// it.
    pub(crate) const ALL: [(PlantedBug, u64); 29] = [
        (PlantedBug::AcknowledgeBeforeSync, 300),
        (PlantedBug::LostTruncation, 300),
        (PlantedBug::PublishBeforeCommit, 20),
        (PlantedBug::ReadWithoutBarrier, 100),
        (PlantedBug::UnknownIsFailed, 500),
        (PlantedBug::NoGrace, 20),
        (PlantedBug::PausesCount, 200),
        (PlantedBug::UnfencedExpiry, 50),
        (PlantedBug::ForgottenVote, 500),
        (PlantedBug::UntrackedLeases, 20),
        (PlantedBug::SharedProcessId, 100),
        (PlantedBug::LeasesNeverExpire, 300),
        (PlantedBug::ServesBeforeCaughtUp, 500),
        (PlantedBug::AcksOfOneReplica, 100),
        (PlantedBug::CallerAcceptsOlderView, 100),
        (PlantedBug::CallerMissesDisconnect, 20),
        (PlantedBug::KeepsOldRoute, 20),
        (PlantedBug::DeltaOnWrongBase, 50),
        (PlantedBug::AckBeforeSwap, 20),
        (PlantedBug::ConnectionLossUnnoticed, 100),
        (PlantedBug::TurnsSkipped, 20),
        (PlantedBug::DisksUnchecked, 2_000),
        (PlantedBug::EjectionIgnored, 100),
        (PlantedBug::DarkGroupsUnused, 50),
        (PlantedBug::ClusterIdIgnored, 20),
        (PlantedBug::RouteNotReported, 20),
        (PlantedBug::IntervalCountsTwice, 50),
        (PlantedBug::MoveWithoutTerm, 150),
        (PlantedBug::BlockedDiskUnnoticed, 300),
    ];
}
