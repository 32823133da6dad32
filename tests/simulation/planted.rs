//! Bugs planted in the harness, to show that the checks find them.

/// A bug that a registry could have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// Messages that promise durability are sent before the write. The write is made together with
    /// the next one.
    AcknowledgeBeforeSync,
    /// Entries that replace others in the log are not written.
    LostTruncation,
    /// Views are published from entries that are not committed.
    PublishBeforeCommit,
    /// A linearizable read is answered from the applied state, without a check with the leader.
    ReadWithoutBarrier,
    /// A replica that loses its leader reports that pending proposals failed. The next leader may
    /// still commit them.
    UnknownIsFailed,
    /// A new leader gives no grace period: it counts the time without keepalives from before its
    /// term.
    NoGrace,
    /// Lease time continues while the process is paused.
    PausesCount,
    /// An expiry is applied although it was decided in an earlier term, or before the instance's
    /// last keepalive.
    UnfencedExpiry,
    /// A vote is not written to the disk.
    ForgottenVote,
    /// If one call registers several instances, only the first has a lease that can be renewed.
    OneLeasePerBatch,
    /// All processes register with the same process id.
    SharedProcessId,
    /// No lease expires.
    LeasesNeverExpire,
    /// A replica serves watches before it has caught up.
    ServesBeforeCaughtUp,
    /// A replica that collects acks does not ask the other replicas.
    AcksOfOneReplica,
    /// A caller that changes replicas accepts any view, even an older one.
    CallerAcceptsOlderView,
    /// A caller does not notice that its stream is gone.
    CallerMissesDisconnect,
    /// A caller uses the instances of a new view, but keeps the old route.
    KeepsOldRoute,
    /// A caller applies a delta to any view that it has.
    DeltaOnWrongBase,
    /// A caller confirms a view before its calls use it.
    AckBeforeSwap,
    /// A caller does not notice that connections are gone, so calls to a
    /// group without any are lost.
    ConnectionLossUnnoticed,
    /// A caller skips some turns in the order of groups.
    TurnsSkipped,
    /// Replicas do not check each other's data directories. So a replica that lost its data can
    /// vote a second time.
    DisksUnchecked,
    /// A caller continues to call the instances that it has ejected.
    EjectionIgnored,
    /// The calls of a caller wait although a dark group has ready instances.
    DarkGroupsUnused,
    /// A caller compares revisions of a lost registry with those of the registry that replaced it.
    ClusterIdIgnored,
    /// Instances do not report the route that they received from a lost registry.
    RouteNotReported,
    /// The leader counts the calls of every fourth interval of a rollout twice.
    IntervalCountsTwice,
    /// A move of a rollout does not keep the term of its decision. It gets the term in which it is
    /// proposed.
    MoveWithoutTerm,
    /// A replica whose disk blocks takes itself for current.
    BlockedDiskUnnoticed,
}

impl PlantedBug {
    /// Whether only runs after the loss of a registry can show the bug.
    pub(crate) fn needs_lost_registry(self) -> bool {
        matches!(self, Self::ClusterIdIgnored | Self::RouteNotReported)
    }

    /// Whether only runs with rollouts can show the bug.
    pub(crate) fn needs_rollouts(self) -> bool {
        matches!(self, Self::IntervalCountsTwice | Self::MoveWithoutTerm)
    }

    /// A part of the message of the check that must find the bug.
    pub(crate) fn check(self) -> &'static str {
        match self {
            Self::AcknowledgeBeforeSync | Self::LostTruncation => {
                "replicas applied different entries"
            }
            Self::PublishBeforeCommit => "never was",
            Self::ReadWithoutBarrier | Self::UnknownIsFailed => "no order explains",
            Self::NoGrace | Self::PausesCount | Self::UnfencedExpiry => {
                "a living instance was removed"
            }
            Self::ForgottenVote | Self::DisksUnchecked => "both lead in term",
            Self::OneLeasePerBatch => "that its lease is lost",
            Self::SharedProcessId => "a SUSPECT instance has the address of a newer one",
            Self::LeasesNeverExpire => "is gone and still registered",
            Self::ServesBeforeCaughtUp => "which began when",
            Self::AcksOfOneReplica => "all callers were said to use",
            Self::CallerAcceptsOlderView => "went back from",
            Self::CallerMissesDisconnect => "did not converge",
            Self::KeepsOldRoute => "gives the groups of",
            Self::DeltaOnWrongBase | Self::EjectionIgnored => "not one of",
            Self::AckBeforeSwap => "its calls follow",
            Self::ConnectionLossUnnoticed | Self::DarkGroupsUnused => "no call got through",
            Self::TurnsSkipped => "its share is",
            Self::ClusterIdIgnored => "a revision of the lost registry",
            Self::RouteNotReported => "before the loss, and has",
            Self::IntervalCountsTwice => "calls were judged",
            Self::MoveWithoutTerm => "a move was applied in a later term",
            Self::BlockedDiskUnnoticed => "blocks, and it keeps its callers",
        }
    }

    /// All planted bugs, each with the number of seeds within which it must be found. This is
    /// several times the average.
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
        (PlantedBug::OneLeasePerBatch, 20),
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
