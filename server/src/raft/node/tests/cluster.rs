//! A single-threaded test cluster with manual message delivery.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::super::super::message;
use super::super::super::testing;
use super::*;
use crate::raft::initial_state::{bootstrap_state, join_state};
use crate::raft::ready::{AppliedChange, AppliedProposal, ReadIndex};
use crate::raft::removal::{RemovalConfirmations, RemovalNotice};
use crate::raft::storage::records::{Identity, LogPosition};

/// Number of messages that [`Cluster::settle`] delivers before assuming a livelock.
const ROUNDS_MAX: usize = 10_000;

/// Maximum number of ticks to wait for a leader, allowing for many split votes.
pub(super) const TICKS_MAX: usize = 1_000;

/// A replica's persisted state.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Snapshot,
    pub(super) base: LogPosition,
    pub(super) entries: Vec<Entry>,
}

impl Disk {
    pub(super) fn new(initial_members: u64) -> Self {
        Self::from_state(bootstrap_state(&testing::initial_members(initial_members)))
    }

    pub(super) fn from_state(restored: PersistedState) -> Self {
        Self {
            hard_state: restored.hard_state,
            snapshot: restored.snapshot,
            base: restored.base,
            entries: restored.entries,
        }
    }

    pub(super) fn save(&mut self, save: Save) {
        if let Some(snapshot) = save.snapshot {
            self.base = LogPosition {
                index: snapshot.get_metadata().index,
                term: snapshot.get_metadata().term,
            };
            self.snapshot = snapshot;
            self.entries.clear();
        }
        if let Some(first) = save.entries.first() {
            let first = first.index;
            self.entries.retain(|entry| entry.index < first);
        }
        self.entries.extend(save.entries);
        self.hard_state = save.hard_state;
    }

    pub(super) fn compact(&mut self, compaction: &Compaction, data: Vec<u8>) {
        self.snapshot.metadata = Some(compaction.snapshot.clone());
        self.snapshot.data = data.into();
        self.base = compaction.base;
        self.entries
            .retain(|entry| entry.index > compaction.base.index);
        self.hard_state = compaction.hard_state;
    }

    /// Attaches snapshot data to outgoing snapshot messages.
    pub(super) fn fill(&self, mut messages: Vec<Message>) -> Vec<Message> {
        for snapshot in messages
            .iter_mut()
            .filter_map(|message| message.snapshot.as_mut())
        {
            assert_eq!(snapshot.get_metadata(), self.snapshot.get_metadata());
            snapshot.data = self.snapshot.data.clone();
        }
        messages
    }

    pub(super) fn restored(&self) -> PersistedState {
        PersistedState {
            hard_state: self.hard_state,
            snapshot: self.snapshot.clone(),
            base: self.base,
            entries: self.entries.clone(),
        }
    }
}

pub(super) struct TestMember {
    pub(super) replica: Replica,
    pub(super) disk: Disk,
    pub(super) applied_proposals: Vec<AppliedProposal>,
    pub(super) reads: Vec<ReadIndex>,
    pub(super) restores: usize,
    pub(super) role_changes: usize,
    pub(super) changed: Vec<AppliedChange>,
    /// The error that stopped this member, if any.
    pub(super) fatal: Option<FatalError>,
}

/// A cluster whose clock only advances through [`Cluster::tick`].
pub(super) struct Cluster {
    pub(super) configs: BTreeMap<u64, ReplicaConfig>,
    pub(super) members: BTreeMap<u64, TestMember>,
    pub(super) in_flight: VecDeque<Message>,
    /// The `(sender, receiver)` pairs whose messages are dropped.
    pub(super) partitions: BTreeSet<(u64, u64)>,
}

impl Cluster {
    pub(super) fn new(size: u64, snapshot_count: u64, trailing_entries: u64) -> Self {
        let mut cluster = Self {
            configs: BTreeMap::new(),
            members: BTreeMap::new(),
            in_flight: VecDeque::new(),
            partitions: BTreeSet::new(),
        };
        for id in 1..=size {
            let config = ReplicaConfig {
                snapshot_count,
                trailing_entries,
                ..ReplicaConfig::new(Identity::without_cluster(ReplicaId(id), 10 + id), 100 + id)
            };
            cluster.configs.insert(id, config);
            cluster.start(id, Disk::new(size));
        }
        cluster
    }

    pub(super) fn start(&mut self, id: u64, disk: Disk) {
        let replica = Replica::new(&self.configs[&id], disk.restored()).expect("starts");
        let member = TestMember {
            replica,
            disk,
            applied_proposals: Vec::new(),
            reads: Vec::new(),
            restores: 0,
            role_changes: 0,
            changed: Vec::new(),
            fatal: None,
        };
        self.members.insert(id, member);
    }

    /// Starts a replica with an empty disk, ready to be added to the cluster.
    pub(super) fn join(&mut self, id: u64, disk_id: u64) {
        let config = ReplicaConfig {
            id: ReplicaId(id),
            disk_id,
            ..self.configs[&1].clone()
        };
        self.configs.insert(id, config);
        self.start(id, Disk::from_state(join_state()));
    }

    pub(super) fn restart(&mut self, id: u64) {
        let disk = self.members[&id].disk.clone();
        self.start(id, disk);
        self.settle();
    }

    pub(super) fn isolate(&mut self, id: u64) {
        for other in self.configs.keys().filter(|other| **other != id) {
            self.partitions.insert((id, *other));
            self.partitions.insert((*other, id));
        }
    }

    pub(super) fn heal(&mut self) {
        self.partitions.clear();
    }

    pub(super) fn at(&mut self, id: u64) -> &mut Replica {
        &mut self.members.get_mut(&id).expect("a member").replica
    }

    /// Runs all replicas and delivers messages until there is no more work.
    pub(super) fn settle(&mut self) {
        assert!(self.deliver_some(ROUNDS_MAX), "cluster did not settle");
    }

    /// Like [`Cluster::settle`], but delivers at most `deliveries` messages. Returns whether the
    /// cluster is idle.
    pub(super) fn deliver_some(&mut self, deliveries: usize) -> bool {
        for _ in 0..deliveries {
            let ids: Vec<u64> = self.members.keys().copied().collect();
            for id in ids {
                self.work(id);
            }
            let Some(message) = self.in_flight.pop_front() else {
                return true;
            };
            self.deliver(message);
        }
        false
    }

    pub(super) fn work(&mut self, id: u64) {
        let member = self.members.get_mut(&id).expect("a member");
        if member.fatal.is_some() {
            return;
        }
        while let Some(batch) = member.replica.next_batch() {
            // These messages are sent before the save, so they must not depend on it.
            self.in_flight.extend(member.disk.fill(batch.messages));
            if let Some(save) = batch.save {
                member.disk.save(save);
            }
            let after = member.disk.fill(batch.messages_after_save);
            self.in_flight.extend(after);
            let effects = match member.replica.complete_batch() {
                Ok(effects) => effects,
                Err(error) => {
                    member.fatal = Some(error);
                    return;
                }
            };
            self.in_flight.extend(member.disk.fill(effects.messages));
            member.applied_proposals.extend(effects.applied_proposals);
            member.reads.extend(effects.reads);
            member.restores += usize::from(effects.restored);
            member.role_changes += usize::from(effects.role_changed);
            member.changed.extend(effects.completed_changes);
        }
        if member.replica.is_removed() {
            self.confirm_removal(id);
        }
        let member = self.members.get_mut(&id).expect("a member");
        if let Some(job) = member.replica.due_snapshot() {
            let data: Vec<u8> = job.parts().flatten().collect();
            let compaction = member.replica.compaction(job.metadata(), data.len() as u64);
            let compaction = compaction.expect("fits").expect("is the newest");
            member.disk.compact(&compaction, data);
            member.replica.apply_compaction(compaction);
        }
    }

    /// Stops a removed replica once its vote is no longer needed.
    pub(super) fn confirm_removal(&mut self, id: u64) {
        let disk_id = self.configs[&id].disk_id;
        let knows = |other: &u64| {
            let member = self
                .members
                .get(other)
                .filter(|member| member.fatal.is_none());
            let is_partitioned =
                self.partitions.contains(&(id, *other)) || self.partitions.contains(&(*other, id));
            !is_partitioned
                && member.is_some_and(|member| member.replica.membership().was_removed(disk_id))
        };
        let mut removal = RemovalConfirmations::default();
        for from in self.members.keys().copied().filter(knows) {
            let replica = &self.members[&from].replica;
            let voters = replica.members().voters();
            let notice = RemovalNotice {
                from: ReplicaId(from),
                applied: replica.applied(),
                voters: voters.map(|id| (id, String::new())).collect(),
            };
            removal.record(notice, Duration::ZERO);
        }
        if removal.may_stop(Duration::ZERO) {
            let member = self.members.get_mut(&id).expect("a member");
            member.fatal = Some(FatalError::Removed { id: ReplicaId(id) });
        }
    }

    pub(super) fn deliver(&mut self, message: Message) {
        let (from, to) = (message.from, message.to);
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let is_running = |id: u64| {
            self.members
                .get(&id)
                .is_some_and(|member| member.fatal.is_none())
        };
        let arrives = !self.partitions.contains(&(from, to)) && is_running(to);
        if arrives {
            message::check(&message).expect("is well formed");
            let disk_id = self.configs[&from].disk_id;
            match self.at(to).step(disk_id, message) {
                // Ignore disk ID mismatches, as production does. A replica that was down may not
                // know that an ID has been reused.
                Ok(()) | Err(StepError::Rejected(MessageError::SenderDiskMismatch { .. })) => {}
                Err(StepError::Fatal(error @ FatalError::Diverged { .. })) => {
                    self.members.get_mut(&to).expect("a member").fatal = Some(error);
                }
                Err(error) => panic!("message rejected: {error}"),
            }
        } else {
            self.at(from).report_unreachable(ReplicaId(to));
        }
        if is_snapshot {
            let status = if arrives {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            };
            self.at(from).report_snapshot(ReplicaId(to), status);
        }
    }

    pub(super) fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let running = self.members.values_mut();
            for member in running.filter(|member| member.fatal.is_none()) {
                member.replica.tick();
            }
            self.settle();
        }
    }

    /// Ticks until one of `candidates` is the leader, and returns it.
    pub(super) fn wait_for_leader(&mut self, candidates: &[u64]) -> u64 {
        for _ in 0..TICKS_MAX {
            let leader = candidates.iter().find(|id| self.is_leader(**id));
            if let Some(leader) = leader {
                return *leader;
            }
            self.tick(1);
        }
        panic!("none of {candidates:?} was elected");
    }

    pub(super) fn is_leader(&self, id: u64) -> bool {
        let member = &self.members[&id];
        member.fatal.is_none() && member.replica.role() == Role::Leader
    }

    pub(super) fn elect(&mut self, id: u64) {
        self.settle();
        self.at(id).campaign();
        self.settle();
        assert_eq!(self.at(id).role(), Role::Leader);
    }

    pub(super) fn propose(&mut self, id: u64, sequence: u64) -> Result<(), ProposalDropped> {
        let command = register("catalog", &format!("i{sequence}"));
        let bytes = encode_command(&command);
        let proposal_id = ProposalId {
            incarnation: self.configs[&id].incarnation,
            sequence,
            term: self.at(id).term(),
        };
        self.at(id).propose(vec![(proposal_id, bytes)])
    }

    pub(super) fn propose_all(&mut self, id: u64, sequences: std::ops::RangeInclusive<u64>) {
        for sequence in sequences {
            self.propose(id, sequence).expect("should be the leader");
            self.settle();
        }
    }

    /// Waits until all replicas know the commit index, and checks that their registries are equal.
    pub(super) fn assert_converged(&mut self) {
        self.tick(3);
        let mut members = self
            .members
            .values()
            .filter(|member| member.fatal.is_none());
        let first = members.next().expect("a member");
        let first = &first.replica;
        for member in members {
            assert_eq!(member.replica.registry(), first.registry());
            assert_eq!(member.replica.members(), first.members());
        }
    }

    pub(super) fn instances(&mut self, id: u64) -> usize {
        let services = self.at(id).registry().services();
        services.map(|service| service.instances().len()).sum()
    }
}
