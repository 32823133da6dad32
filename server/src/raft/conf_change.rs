//! Membership changes: requests, their form in the log, and the reasons to refuse them.
//!
//! The members are part of the log and of snapshots: id, address and disk id of each, and the disk
//! ids that were removed. A disk id is a random number that is generated with a data directory. It
//! distinguishes a replica from an earlier one that lost its disk. Each message between replicas
//! has the disk ids of sender and receiver; a wrong one is refused.
//!
//! Raft 0.7 counts votes by the members that a replica has *applied*. Three rules follow:
//!
//! - The leader has the commit of a change on disk before any replica learns of it.
//! - A change is over when an empty entry after it is committed. Only then may the next one begin.
//! - A removed replica votes until a majority knows of its removal (`removal`).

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
use super::membership::{MEMBERS_MAX, Member, Record, VOTERS_MAX, member_violation};
use super::storage::error::readmit_steps;

const WHAT: &str = "a change of members";

/// Maximum number of entries that a learner may lack when it gets a vote. It receives them within
/// moments, so the new quorum does not wait for it.
pub const PROMOTE_LAG_MAX: u64 = 1_000;

/// Maximum number of steps in one change: every member is replaced.
const STEPS_MAX: usize = 2 * MEMBERS_MAX;

/// A change of members that an operator requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a replica without a vote (learner).
    Add {
        id: ReplicaId,
        /// The address and disk id of the new replica.
        member: Member,
    },
    Promote {
        id: ReplicaId,
        /// A voter that is removed by the same change.
        replacing: Option<ReplicaId>,
    },
    /// Removes a member. Its data directory can never become a member again.
    Remove {
        id: ReplicaId,
        /// Remove the member even if the others cannot form a quorum.
        force: bool,
    },
    /// Removes a member only if it has this disk id. So a repeated request does not remove a
    /// replica that has since been added with the same id.
    RemoveDisk { id: ReplicaId, disk_id: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeProposal {
    /// The change is in the log. It is reported when it is complete.
    Appended,
    /// Nothing had to be changed.
    Unchanged,
}

/// Why a change of members was refused. Nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this replica is not the leader")]
    NotLeader,
    #[error("too many changes are waiting for a quorum; try again shortly")]
    Full,
    #[error("another change of the replicas is in progress; wait, then repeat the command")]
    InProgress,
    #[error(
        "replica {id} is a member already, with another data directory; if that one is lost, run `trimtab cluster readmit {id}`, else start the new replica with another id"
    )]
    DiskMismatch { id: ReplicaId },
    #[error(
        "replica {id} has the data directory of replica {other}; start it with its own empty one"
    )]
    DiskTaken { id: ReplicaId, other: ReplicaId },
    #[error("replica {id} was removed from this cluster; {}", readmit_steps(.id))]
    DiskRemoved { id: ReplicaId },
    #[error(
        "replica {other} has the address {address} already; start replica {id} with another one"
    )]
    AddressTaken {
        id: ReplicaId,
        address: String,
        other: ReplicaId,
    },
    #[error("{0}")]
    Invalid(String),
    /// The client has a revoked identity.
    #[error(transparent)]
    Revoked(#[from] Rejection),
    #[error("the cluster has {max} {what} already, which is the maximum; remove one first")]
    TooMany { what: &'static str, max: usize },
    #[error(
        "replica {id} is not a member of this cluster; `trimtab cluster status` lists the members"
    )]
    NotAMember { id: ReplicaId },
    #[error(
        "replica {id} has a vote already; to remove another replica, use `trimtab cluster remove`"
    )]
    AlreadyVoter { id: ReplicaId },
    #[error("replica {id} has no vote, so it cannot be replaced")]
    NotAVoter { id: ReplicaId },
    #[error(
        "replica {id} is {behind} entries behind, at most {PROMOTE_LAG_MAX} are allowed; wait until it has caught up"
    )]
    Behind { id: ReplicaId, behind: u64 },
    /// The learner does not answer.
    #[error(
        "replica {id} does not answer; check that it runs and can be reached, then repeat the \
         command"
    )]
    Unresponsive { id: ReplicaId },
    #[error("replica {id} has the last vote; a cluster needs one")]
    LastVoter { id: ReplicaId },
    #[error("replica {id} is the leader; run `trimtab cluster transfer` first")]
    IsLeader { id: ReplicaId },
    #[error(
        "only {reachable} of the {voters} remaining replicas with a vote can be reached, and {needed} are needed; start {} or remove them first, or the cluster is left without a quorum",
        list(unreachable)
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
        "replica {id} has no vote in this cluster, so it cannot lead; `trimtab cluster status` \
         lists the replicas"
    )]
    NotAVoter { id: ReplicaId },
    #[error("no other replica has a vote; add one and promote it first")]
    NoSuccessor,
    #[error("{} did not become the leader within {} ms; `trimtab cluster status` shows if it can be reached and has caught up", .to.map_or("no other replica".to_owned(), |id| format!("replica {id}")), .after.as_millis())]
    TimedOut {
        to: Option<ReplicaId>,
        after: Duration,
    },
}

fn list(ids: &[ReplicaId]) -> String {
    let ids: Vec<String> = ids.iter().map(ReplicaId::to_string).collect();
    match ids.len() {
        1 => format!("replica {}", ids.concat()),
        _ => format!("replicas {}", ids.join(", ")),
    }
}

/// The change of members in a log entry, for the history.
pub fn entry_cluster_change(entry: &Entry) -> Result<Option<ClusterChange>, EntryError> {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return Ok(None);
    }
    let record = ConfChangeEntry::from_bytes(&entry.data)?.record;
    Ok(record.map(|record| record.applied_at(Revision(entry.index))))
}

/// The context of a logged change: the data that Raft does not need.
#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeContext {
    #[prost(btree_map = "uint64, message", tag = 1)]
    added: BTreeMap<u64, Member>,
    #[prost(message, optional, tag = 2)]
    record: Option<Record>,
}

/// A change of members in a log entry.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ConfChangeEntry {
    /// The part that Raft reads.
    pub(super) conf: ConfChangeV2,
    pub(super) added: BTreeMap<ReplicaId, Member>,
    /// The record for the history. `None` for an entry by which Raft ends a joint configuration.
    pub(super) record: Option<Record>,
}

impl ConfChangeEntry {
    /// Creates a change from its steps. With more than one step, Raft uses a joint configuration
    /// and ends it automatically.
    pub(super) fn new(
        steps: &[(ConfChangeType, ReplicaId)],
        added: BTreeMap<ReplicaId, Member>,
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

    /// The data of the log entry.
    pub(super) fn to_bytes(&self) -> Bytes {
        self.conf.encode_to_vec().into()
    }

    /// Decodes the data of a log entry, and checks everything that Raft would not check.
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, EntryError> {
        let malformed = |reason: String| malformed(WHAT, &reason);
        let conf = ConfChangeV2::decode(bytes).map_err(|error| malformed(error.to_string()))?;
        if ConfChangeTransition::try_from(conf.transition).is_err() {
            return Err(malformed(format!("its way is {}", conf.transition)));
        }
        if conf.changes.len() > STEPS_MAX {
            return Err(malformed(format!("it has {} steps", conf.changes.len())));
        }
        for step in &conf.changes {
            if ConfChangeType::try_from(step.change_type).is_err() || step.node_id == 0 {
                let kind = step.change_type;
                let id = step.node_id;
                return Err(malformed(format!("it does {kind} to replica {id}")));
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
            return Err(malformed(format!("it does not add replica {id}")));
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
            Self::Remove { id, .. } | Self::RemoveDisk { id, .. } => {
                write!(f, "remove replica {id}")
            }
        }
    }
}

impl Change {
    /// Checks the parts of a change that do not depend on the current members.
    pub(super) fn check(&self) -> Result<(), ChangeError> {
        match self {
            Self::Add { id, member } => match member_violation(*id, member) {
                Some(violation) => Err(ChangeError::Invalid(violation)),
                None => Ok(()),
            },
            Self::Promote { id, replacing } if *replacing == Some(*id) => Err(
                ChangeError::Invalid(format!("replica {id} cannot take its own place")),
            ),
            Self::Promote { .. } | Self::Remove { .. } | Self::RemoveDisk { .. } => Ok(()),
        }
    }
}

/// Checks the maximum number of voters.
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

    fn added(id: u64, address: &str, disk_id: u64) -> BTreeMap<ReplicaId, Member> {
        let address = address.to_owned();
        BTreeMap::from([(ReplicaId(id), Member { address, disk_id })])
    }

    #[test]
    fn change_of_members_round_trip() {
        let steps = [(ConfChangeType::AddLearnerNode, ReplicaId(4))];
        let change = ConfChangeEntry::new(&steps, added(4, "replica-4:1", 9), None);
        assert_eq!(ConfChangeEntry::from_bytes(&change.to_bytes()), Ok(change));
        // The entry with which Raft ends a joint configuration is empty.
        let leave = ConfChangeEntry::from_bytes(&[]).expect("decodes");
        assert!(leave.conf.leave_joint());
    }

    #[test]
    fn change_that_raft_would_not_check_is_refused() {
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
    fn refused_change_names_the_next_step() {
        let error = ChangeError::LosesQuorum {
            voters: 3,
            reachable: 1,
            needed: 2,
            unreachable: vec![ReplicaId(2), ReplicaId(3)],
        };
        let text = error.to_string();
        assert!(
            text.contains("start replicas 2, 3 or remove them first"),
            "{text}"
        );
    }
}
