//! Membership change requests, their log encoding and their errors.
//!
//! The log and snapshots record each member's ID, address and disk ID, along with the disk IDs of
//! removed members. A disk ID is a random number generated when a data directory is created, and
//! distinguishes a replica from a predecessor that lost its disk. Raft messages carry the sender's
//! and receiver's disk IDs and are rejected on a mismatch.
//!
//! raft 0.7 counts votes against the configuration that a replica has *applied*, which requires
//! three rules:
//!
//! - The leader persists a change's commit index before announcing it to any replica.
//! - A change is only complete once a subsequent empty entry commits, and the next change can't
//!   start until then.
//! - A removed replica keeps voting until a majority knows about its removal (see `removal`).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Entry, EntryType,
};
use trimtab_registry::cluster_changes::ClusterChange;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;

use super::entry::{EntryError, malformed};
use super::membership::{Contact, MEMBERS_MAX, Record, VOTERS_MAX, member_violation};
use super::storage::error::readmit_steps;

const WHAT: &str = "a membership change";

/// Maximum lag, in entries, at which a learner can be promoted. The learner can close a gap this
/// small almost immediately, so commits don't stall once it counts toward the quorum.
pub const PROMOTE_LAG_MAX: u64 = 1_000;

/// Maximum number of steps in one change, enough to replace every member.
const STEPS_MAX: usize = 2 * MEMBERS_MAX;

/// A membership change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner.
    Add {
        id: ReplicaId,
        /// The new replica's address and disk ID.
        member: Contact,
    },
    Promote {
        id: ReplicaId,
        /// A voter to remove as part of the same change.
        replacing: Option<ReplicaId>,
    },
    /// Removes a member and permanently bars its data directory from rejoining.
    Remove {
        id: ReplicaId,
        /// Remove the member even if the others cannot form a quorum.
        force: bool,
    },
    /// Removes a member only if its disk ID matches, so that a retry can't remove a replica that
    /// has since been readmitted.
    RemoveDisk { id: ReplicaId, disk_id: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeProposal {
    /// The change was appended to the log. Completion is reported separately.
    Appended,
    /// The change was already in effect.
    Unchanged,
}

/// The reason a membership change was rejected. The change had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this replica is not the leader")]
    NotLeader,
    #[error("too many changes are waiting for a quorum; retry shortly")]
    Full,
    #[error("another membership change is in progress; retry when it completes")]
    InProgress,
    #[error(
        "replica {id} is already a member with a different data directory; run `trimtab cluster \
         readmit {id}` if that directory was lost, or give the new replica another --id"
    )]
    DiskMismatch { id: ReplicaId },
    #[error(
        "replica {id} is using replica {other}'s data directory; restart it with an empty \
         directory of its own"
    )]
    DiskTaken { id: ReplicaId, other: ReplicaId },
    #[error("replica {id} was removed from this cluster; {}", readmit_steps(.id))]
    DiskRemoved { id: ReplicaId },
    #[error(
        "address {address} is already used by replica {other}; restart replica {id} with a \
         different address"
    )]
    AddressTaken {
        id: ReplicaId,
        address: String,
        other: ReplicaId,
    },
    #[error("{0}")]
    Invalid(String),
    /// The client's identity has been revoked.
    #[error(transparent)]
    Revoked(#[from] Rejection),
    #[error("the cluster already has the maximum of {max} {what}; remove one first")]
    TooMany { what: &'static str, max: usize },
    #[error(
        "replica {id} is not a member of this cluster; run `trimtab cluster status` to list the \
         members"
    )]
    NotAMember { id: ReplicaId },
    #[error(
        "replica {id} is already a voter; to remove another replica, use `trimtab cluster remove`"
    )]
    AlreadyVoter { id: ReplicaId },
    #[error("replica {id} cannot be replaced because it is not a voter")]
    NotAVoter { id: ReplicaId },
    #[error("replica {id} is {behind} entries behind; wait for it to catch up")]
    Behind { id: ReplicaId, behind: u64 },
    /// The learner to be promoted isn't responding.
    #[error("replica {id} is not responding; check that it is running and reachable, then retry")]
    Unresponsive { id: ReplicaId },
    #[error("replica {id} is the last voter and cannot be removed")]
    LastVoter { id: ReplicaId },
    #[error("replica {id} is the leader; run `trimtab cluster transfer` first")]
    IsLeader { id: ReplicaId },
    #[error(
        "the cluster would lose quorum: only {reachable} of {voters} remaining voters would be \
         reachable ({needed} required); start or remove {} first",
        format_replicas(unreachable)
    )]
    LosesQuorum {
        voters: usize,
        reachable: usize,
        needed: usize,
        unreachable: Vec<ReplicaId>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaderTransferError {
    #[error("this replica is not the leader")]
    NotLeader,
    #[error(
        "replica {id} cannot become the leader because it is not a voter; run `trimtab cluster \
         status` to list the replicas"
    )]
    NotAVoter { id: ReplicaId },
    #[error("there is no other voter; add and promote a replica first")]
    NoSuccessor,
    #[error("leadership transfer to {} timed out after {} ms; run `trimtab cluster status` to check \
         that it is reachable and caught up", .to.map_or("another replica".to_owned(), |id| format!("replica {id}")), .after.as_millis())]
    TimedOut {
        to: Option<ReplicaId>,
        after: Duration,
    },
}

fn format_replicas(ids: &[ReplicaId]) -> String {
    let ids: Vec<String> = ids.iter().map(ReplicaId::to_string).collect();
    match ids.len() {
        1 => format!("replica {}", ids.concat()),
        _ => format!("replicas {}", ids.join(", ")),
    }
}

/// Returns the history record for a log entry's membership change, if it has one.
pub fn entry_cluster_change(entry: &Entry) -> Result<Option<ClusterChange>, EntryError> {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return Ok(None);
    }
    let record = ConfChangeEntry::from_bytes(&entry.data)?.record;
    Ok(record.map(|record| record.applied_at(Revision(entry.index))))
}

/// Application data attached to a membership change, which is opaque to Raft.
#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeContext {
    #[prost(btree_map = "uint64, message", tag = 1)]
    added: BTreeMap<u64, Contact>,
    #[prost(message, optional, tag = 2)]
    record: Option<Record>,
}

/// A membership change as stored in the log.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ConfChangeEntry {
    /// The configuration change that Raft applies.
    pub(super) conf: ConfChangeV2,
    pub(super) added: BTreeMap<ReplicaId, Contact>,
    /// The history record, or `None` for the entry that Raft appends to leave a joint
    /// configuration.
    pub(super) record: Option<Record>,
}

impl ConfChangeEntry {
    /// Creates a change from its steps. For multi-step changes, Raft automatically enters and
    /// leaves a joint configuration.
    pub(super) fn new(
        steps: &[(ConfChangeType, ReplicaId)],
        added: BTreeMap<ReplicaId, Contact>,
        record: Option<Record>,
    ) -> Self {
        let context = ConfChangeContext {
            added: added
                .iter()
                .map(|(id, member)| (id.0, member.clone()))
                .collect(),
            record: record.clone(),
        };
        let changes = steps.iter().map(|(kind, id)| ConfChangeSingle {
            change_type: (*kind).into(),
            node_id: id.0,
        });
        let conf = ConfChangeV2 {
            transition: ConfChangeTransition::Auto.into(),
            changes: changes.collect(),
            context: context.encode_to_vec().into(),
        };

        Self {
            conf,
            added,
            record,
        }
    }

    /// Encodes the change as log entry data.
    pub(super) fn to_bytes(&self) -> Bytes {
        self.conf.encode_to_vec().into()
    }

    /// Decodes log entry data, validating everything that Raft itself doesn't.
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, EntryError> {
        let malformed = |reason: String| malformed(WHAT, &reason);
        let conf = ConfChangeV2::decode(bytes).map_err(|error| malformed(error.to_string()))?;
        if ConfChangeTransition::try_from(conf.transition).is_err() {
            return Err(malformed(format!("unknown transition {}", conf.transition)));
        }
        if conf.changes.len() > STEPS_MAX {
            return Err(malformed(format!(
                "too many steps ({})",
                conf.changes.len()
            )));
        }
        for step in &conf.changes {
            if ConfChangeType::try_from(step.change_type).is_err() || step.node_id == 0 {
                let kind = step.change_type;
                let id = step.node_id;
                return Err(malformed(format!(
                    "invalid step of type {kind} for replica {id}"
                )));
            }
        }

        let ConfChangeContext { added, record } = ConfChangeContext::decode(conf.context.clone())
            .map_err(|error| malformed(error.to_string()))?;
        let added: BTreeMap<_, _> = added
            .into_iter()
            .map(|(id, member)| (ReplicaId(id), member))
            .collect();
        if let Some(violation) = added
            .iter()
            .find_map(|(id, member)| member_violation(*id, member))
        {
            return Err(malformed(violation));
        }

        let is_added = |id: ReplicaId| {
            conf.changes.iter().any(|step| {
                step.node_id == id.0 && step.change_type() != ConfChangeType::RemoveNode
            })
        };
        if let Some(id) = added.keys().find(|id| !is_added(**id)) {
            return Err(malformed(format!("no step adds new replica {id}")));
        }

        Ok(Self {
            conf,
            added,
            record,
        })
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { id, member } => write!(f, "add replica {id} at {}", member.address),
            Self::Promote { id, replacing } => {
                write!(f, "promote replica {id}")?;
                match replacing {
                    Some(replaced) => write!(f, ", replacing {replaced}"),
                    None => Ok(()),
                }
            }
            Self::Remove { id, .. } => write!(f, "remove replica {id}"),
            Self::RemoveDisk { id, .. } => write!(f, "remove replica {id} for readmission"),
        }
    }
}

impl Change {
    /// Returns the replica that this change removes or replaces. A removal that is part of a
    /// readmission doesn't count.
    pub(crate) fn removed_replica(&self) -> Option<ReplicaId> {
        match self {
            Self::Remove { id, .. } => Some(*id),
            Self::Promote { replacing, .. } => *replacing,
            Self::Add { .. } | Self::RemoveDisk { .. } => None,
        }
    }

    /// Runs the checks that don't depend on the current membership.
    pub(super) fn check(&self) -> Result<(), ChangeError> {
        match self {
            Self::Add { id, member } => match member_violation(*id, member) {
                Some(violation) => Err(ChangeError::Invalid(violation)),
                None => Ok(()),
            },
            Self::Promote { id, replacing } if *replacing == Some(*id) => Err(
                ChangeError::Invalid(format!("replica {id} cannot replace itself")),
            ),
            Self::Promote { .. } | Self::Remove { .. } | Self::RemoveDisk { .. } => Ok(()),
        }
    }
}

/// Checks that `voters` doesn't exceed the voter limit.
pub(super) fn check_voters(voters: usize) -> Result<(), ChangeError> {
    if voters > VOTERS_MAX {
        Err(ChangeError::TooMany {
            what: "voters",
            max: VOTERS_MAX,
        })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(id: u64, address: &str, disk_id: u64) -> BTreeMap<ReplicaId, Contact> {
        let address = address.to_owned();
        BTreeMap::from([(ReplicaId(id), Contact { address, disk_id })])
    }

    #[test]
    fn membership_change_round_trip() {
        let steps = [(ConfChangeType::AddLearnerNode, ReplicaId(4))];
        let change = ConfChangeEntry::new(&steps, added(4, "replica-4:1", 9), None);
        assert_eq!(ConfChangeEntry::from_bytes(&change.to_bytes()), Ok(change));
        // Raft leaves a joint configuration with an empty entry.
        let leave = ConfChangeEntry::from_bytes(&[]).expect("decodes");
        assert!(leave.conf.leave_joint());
    }

    #[test]
    fn change_that_raft_would_not_check_is_rejected() {
        let learner = [(ConfChangeType::AddLearnerNode, ReplicaId(4))];
        let with = |mutate: fn(&mut ConfChangeV2)| {
            let mut change = ConfChangeEntry::new(&learner, BTreeMap::new(), None);
            mutate(&mut change.conf);
            ConfChangeEntry::from_bytes(&change.to_bytes())
        };
        assert!(with(|_| {}).is_ok());
        assert!(with(|conf| conf.transition = 9).is_err());
        assert!(with(|conf| conf.changes[0].change_type = 9).is_err());
        assert!(with(|conf| conf.changes[0].node_id = 0).is_err());
        assert!(with(|conf| conf.context = Bytes::from_static(b"\xff?")).is_err());
        assert!(with(|conf| conf.changes = vec![conf.changes[0].clone(); 100]).is_err());
        for wrong in [added(5, "a:1", 9), added(4, "", 9), added(4, "a:1", 0)] {
            let change = ConfChangeEntry::new(&learner, wrong, None);
            assert!(ConfChangeEntry::from_bytes(&change.to_bytes()).is_err());
        }
        assert!(ConfChangeEntry::from_bytes(b"\xff\xff").is_err());
    }

    #[test]
    fn rejected_change_suggests_a_next_step() {
        let error = ChangeError::LosesQuorum {
            voters: 3,
            reachable: 1,
            needed: 2,
            unreachable: vec![ReplicaId(2), ReplicaId(3)],
        };
        let text = error.to_string();
        assert!(
            text.contains("start or remove replicas 2, 3 first"),
            "{text}"
        );
    }
}
