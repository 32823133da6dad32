//! Bugs planted in the harness, to show that the checks find them.

/// A bug that a registry could have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Planted {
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
    OneLeaseACall,
    /// All processes register with the same process id.
    SharedProcessId,
    /// No lease expires.
    NobodyExpires,
    /// A replica serves watches before it has caught up.
    ServesBeforeCaughtUp,
    /// A replica that collects acks does not ask the other replicas.
    AcksOfOneReplica,
    /// A caller that changes replicas accepts any view, even an older one.
    CallerGoesBack,
    /// A caller does not notice that its stream is gone.
    CallerStaysDeaf,
    /// A caller uses the instances of a new view, but keeps the old route.
    KeepsOldRoute,
    /// A caller applies a delta to any view that it has.
    DeltaOnWrongBase,
    /// A caller confirms a view before its calls use it.
    AckBeforeSwap,
    /// A caller does not notice that connections are gone, so calls to a
    /// group without any are lost.
    LossOfConnectionUnnoticed,
    /// A caller skips some turns in the order of groups.
    TurnsSkipped,
    /// Replicas do not check each other's data directories. So a replica that lost its data can
    /// vote a second time.
    DisksUnchecked,
    /// A caller continues to call the instances that it has ejected.
    CallsTheEjected,
    /// The calls of a caller wait although a dark group has ready instances.
    DarkGroupsUnused,
    /// A caller compares revisions of a lost registry with those of the registry that replaced it.
    RegistriesTakenForOne,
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

impl Planted {
    /// Whether only runs after the loss of a registry can show the bug.
    pub(crate) fn needs_a_loss(self) -> bool {
        matches!(self, Self::RegistriesTakenForOne | Self::RouteNotReported)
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
            Self::OneLeaseACall => "that its lease is lost",
            Self::SharedProcessId => "a SUSPECT instance has the address of a newer one",
            Self::NobodyExpires => "is gone and still registered",
            Self::ServesBeforeCaughtUp => "which began when",
            Self::AcksOfOneReplica => "all callers were said to use",
            Self::CallerGoesBack => "went back from",
            Self::CallerStaysDeaf => "did not converge",
            Self::KeepsOldRoute => "gives the groups of",
            Self::DeltaOnWrongBase | Self::CallsTheEjected => "not one of",
            Self::AckBeforeSwap => "its calls follow",
            Self::LossOfConnectionUnnoticed | Self::DarkGroupsUnused => "no call got through",
            Self::TurnsSkipped => "its share is",
            Self::RegistriesTakenForOne => "a revision of the lost registry",
            Self::RouteNotReported => "before the loss, and has",
            Self::IntervalCountsTwice => "calls were judged",
            Self::MoveWithoutTerm => "a move was applied in a later term",
            Self::BlockedDiskUnnoticed => "blocks, and it keeps its callers",
        }
    }

    /// All planted bugs, each with the number of seeds within which it must be found. This is
    /// several times the average.
    pub(crate) const ALL: [(Planted, u64); 29] = [
        (Planted::AcknowledgeBeforeSync, 300),
        (Planted::LostTruncation, 300),
        (Planted::PublishBeforeCommit, 20),
        (Planted::ReadWithoutBarrier, 100),
        (Planted::UnknownIsFailed, 500),
        (Planted::NoGrace, 20),
        (Planted::PausesCount, 200),
        (Planted::UnfencedExpiry, 50),
        (Planted::ForgottenVote, 500),
        (Planted::OneLeaseACall, 20),
        (Planted::SharedProcessId, 100),
        (Planted::NobodyExpires, 300),
        (Planted::ServesBeforeCaughtUp, 500),
        (Planted::AcksOfOneReplica, 100),
        (Planted::CallerGoesBack, 100),
        (Planted::CallerStaysDeaf, 20),
        (Planted::KeepsOldRoute, 20),
        (Planted::DeltaOnWrongBase, 50),
        (Planted::AckBeforeSwap, 20),
        (Planted::LossOfConnectionUnnoticed, 100),
        (Planted::TurnsSkipped, 20),
        (Planted::DisksUnchecked, 2_000),
        (Planted::CallsTheEjected, 100),
        (Planted::DarkGroupsUnused, 50),
        (Planted::RegistriesTakenForOne, 20),
        (Planted::RouteNotReported, 20),
        (Planted::IntervalCountsTwice, 50),
        (Planted::MoveWithoutTerm, 150),
        (Planted::BlockedDiskUnnoticed, 300),
    ];
}
