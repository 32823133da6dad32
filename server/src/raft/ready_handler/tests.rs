//! Single-threaded, multi-replica tests using storage that records every write.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use bytes::Bytes;
use raft::eraftpb::{HardState, Message};
use tokio::sync::oneshot;
use trimtab_registry::event::Event;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::super::config::ReplicaConfig;
use super::super::entry::encode_command;
use super::super::error::ProposeError;
use super::super::membership::Membership;
use super::super::message::check;
use super::super::status::{ConsensusStatus, Role};
use super::super::testing::{initial_members, register};
use super::{Parts, ReadyHandler};
use crate::raft::apply_listener::ApplyListener;
use crate::raft::initial_state::bootstrap_state;
use crate::raft::request::{Input, ProposalResult};
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::{Round, Storage};
use crate::raft::storage::testing::Disk;
use crate::raft::traits::{ReplicaStorage, Transport};

mod halt;
mod snapshots;

/// A successfully persisted write.
#[derive(Debug, Clone, PartialEq)]
struct SavedRound {
    entries: Vec<u64>,
    hard_state: HardState,
}

struct RecordingStorage {
    storage: Storage,
    written: Vec<SavedRound>,
    reopened: u32,
}

/// Sets whether writes to the disk fail.
fn set_broken(disk: &Disk, is_broken: bool) {
    if is_broken {
        disk.fail_after(0)
    } else {
        disk.heal()
    }
}

impl ReplicaStorage for RecordingStorage {
    fn storage(&mut self) -> &mut Storage {
        &mut self.storage
    }

    fn reopen(&mut self) -> Result<(), StorageError> {
        self.reopened += 1;
        self.storage.reopen()
    }

    fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        self.storage.save(round)?;
        self.written.push(SavedRound {
            entries: round.entries.iter().map(|entry| entry.index).collect(),
            hard_state: *round.hard_state,
        });
        Ok(())
    }
}

#[derive(Default)]
struct RecordingTransport(Vec<Message>);

impl Transport for RecordingTransport {
    fn send(&mut self, message: Message) {
        self.0.push(message);
    }

    fn set_members(&mut self, _: &Membership) {}
}

/// Records the instance count on every callback.
#[derive(Default)]
struct RecordingListener {
    instances: Vec<usize>,
}

fn instances_in(registry: &Registry) -> usize {
    let services = registry.services();
    services.map(|service| service.instances().len()).sum()
}

impl ApplyListener for RecordingListener {
    fn applied(&mut self, registry: &Registry, _: &[Event]) {
        self.instances.push(instances_in(registry));
    }

    fn restored(&mut self, registry: &Registry) {
        self.instances.push(instances_in(registry));
    }

    fn role_changed(&mut self, _: &ConsensusStatus) {}
}

type TestHandler = ReadyHandler<RecordingStorage, RecordingListener, RecordingTransport>;

fn handler(id: u64, count: u64) -> TestHandler {
    handler_on(&Disk::default(), id, count)
}

fn handler_on(disk: &Disk, id: u64, count: u64) -> TestHandler {
    handler_with(disk, id, count, 1_000)
}

fn handler_with(disk: &Disk, id: u64, count: u64, snapshot_count: u64) -> TestHandler {
    let identity = Identity::without_cluster(ReplicaId(id), 10 + id);
    let (path, segment_bytes) = (Path::new("memory"), 16 << 10);
    let opened = Storage::open_on(path, disk.attach(), segment_bytes, identity);
    let mut storage = opened.expect("opens");
    assert_eq!(storage.load().expect("loads"), None);
    let restored = bootstrap_state(&initial_members(count));
    let result = storage.bootstrap(1, &restored.snapshot, &restored.hard_state);
    result.expect("bootstraps");
    let config = ReplicaConfig {
        snapshot_count,
        trailing_entries: 10,
        ..ReplicaConfig::new(identity, id)
    };
    let parts = Parts {
        store: RecordingStorage {
            storage,
            written: Vec::new(),
            reopened: 0,
        },
        listener: RecordingListener::default(),
        transport: RecordingTransport::default(),
    };
    let mut handler = ReadyHandler::start(&config, restored, parts).expect("starts");
    handler.run_round([], 0).expect("works");
    handler
}

struct TestCluster {
    handlers: BTreeMap<u64, TestHandler>,
    disks: BTreeMap<u64, Disk>,
    /// A paused replica, whose incoming messages are dropped.
    frozen: Option<u64>,
}

impl TestCluster {
    fn new() -> Self {
        let disks: BTreeMap<_, _> = (1..=3).map(|id| (id, Disk::default())).collect();
        let handlers = disks
            .iter()
            .map(|(id, disk)| (*id, handler_on(disk, *id, 3)));
        Self {
            handlers: handlers.collect(),
            disks,
            frozen: None,
        }
    }

    fn at(&mut self, id: u64) -> &mut TestHandler {
        self.handlers.get_mut(&id).expect("is a member")
    }

    fn others(&self, id: u64) -> Vec<u64> {
        self.handlers
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect()
    }

    fn tick(&mut self) {
        let frozen = self.frozen;
        let running = self
            .handlers
            .iter_mut()
            .filter(|handler| Some(*handler.0) != frozen);
        for (_, handler) in running {
            handler.run_round([], 1).expect("works");
        }
        self.settle();
    }

    /// Delivers `from`'s pending messages to `to` and drops the rest.
    fn deliver(&mut self, from: u64, to: u64) {
        let outbox = std::mem::take(&mut self.at(from).parts().transport.0);
        let outbox = outbox.into_iter().filter(|message| message.to == to);
        let messages = outbox.inspect(|message| check(message).expect("is well formed"));
        let input = Input::Step {
            from_disk: 10 + from,
            messages: messages.collect(),
        };
        self.at(to).run_round([input], 0).expect("works");
    }

    /// Delivers messages until none remain.
    fn settle(&mut self) {
        loop {
            let sent = self
                .handlers
                .values_mut()
                .map(|handler| &mut handler.parts().transport);
            let mut outbox: VecDeque<Message> = sent.flat_map(|sent| sent.0.drain(..)).collect();
            if outbox.is_empty() {
                return;
            }
            while let Some(message) = outbox.pop_front() {
                let to = message.to;
                if self.frozen == Some(to) {
                    continue;
                }
                check(&message).expect("is well formed");
                let input = Input::Step {
                    from_disk: 10 + message.from,
                    messages: vec![message],
                };
                self.at(to).run_round([input], 0).expect("works");
            }
        }
    }

    /// Ticks until all replicas agree on a leader, and returns it.
    fn leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.tick();
            let leader = self.at(1).status().leader_id.0;
            let known = |handler: &TestHandler| handler.status().leader_id.0 == leader;
            if leader != 0 && self.handlers.values().all(known) {
                return leader;
            }
        }
        panic!("no leader");
    }
}

fn propose(
    handler: &mut TestHandler,
    instance: &str,
) -> oneshot::Receiver<Result<ProposalResult, ProposeError>> {
    let (reply, response) = oneshot::channel();
    let command: Bytes = encode_command(&register("catalog", instance));
    let input = Input::Propose(command, reply);
    handler.run_round([input], 0).expect("works");
    response
}

#[test]
fn all_proposals_of_a_round_share_one_write() {
    let mut handler = handler(1, 1);
    assert_eq!(handler.status().role, Role::Leader);
    let before = handler.parts().store.written.len();
    let (inputs, mut responses): (Vec<_>, Vec<_>) = (0..50)
        .map(|number| {
            let (reply, response) = oneshot::channel();
            let command = encode_command(&register("catalog", &format!("i{number}")));
            (Input::Propose(command, reply), response)
        })
        .unzip();
    handler.run_round(inputs, 0).expect("works");
    let written = &handler.parts().store.written[before..];
    assert_eq!(written.len(), 1);
    assert_eq!(written[0].entries.len(), 50);
    for response in &mut responses {
        let response = response.try_recv().expect("has a result");
        assert!(response.expect("is applied").result.is_ok());
    }
}

#[test]
fn forwarded_proposal_completes_on_the_follower() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    let mut response = propose(cluster.at(follower), "i0");
    cluster.settle();
    let response = response
        .try_recv()
        .expect("has a result")
        .expect("is applied");
    assert!(response.result.is_ok());
    assert_eq!(instances_in(cluster.at(follower).replica().registry()), 1);
}

#[test]
fn proposal_sent_to_a_frozen_leader_is_rejected_after_an_election() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    cluster.frozen = Some(leader);
    let mut response = propose(cluster.at(follower), "i0");
    let rejected = (0..100).find_map(|_| {
        cluster.tick();
        response.try_recv().ok()
    });
    let rejected = rejected.expect("has a result");
    assert!(
        matches!(rejected, Err(ProposeError::NotLeader { .. })),
        "{rejected:?}"
    );
    assert!(cluster.at(follower).status().has_leader());
}

#[test]
fn stopping_leader_transfers_leadership_first() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    let term = cluster.at(leader).status().term;
    cluster
        .at(leader)
        .run_round([Input::Stop], 0)
        .expect("works");
    assert!(!cluster.at(leader).is_done());
    // No time passes, so only a transfer can elect another leader.
    cluster.settle();
    assert!(cluster.at(leader).is_done());
    for other in cluster.others(leader) {
        let status = cluster.at(other).status();
        assert!(status.has_leader() && status.leader_id != ReplicaId(leader));
        assert_eq!(status.term, term + 1);
    }
}

#[test]
fn stalled_leader_reports_no_leader_until_a_quorum_responds() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    assert!(cluster.at(leader).status().has_leader());
    cluster.at(leader).report_stall();
    cluster.at(leader).run_round([], 1).expect("works");
    assert!(!cluster.at(leader).status().has_leader());
    cluster.tick();
    cluster.tick();
    assert!(cluster.at(leader).status().has_leader());
}

/// A restarted replica counts votes against the membership as of its persisted commit index, so
/// that index must not lag far behind the applied index.
#[test]
fn entries_are_saved_with_the_current_commit_index() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    for number in 0..5 {
        let mut response = propose(cluster.at(leader), &format!("i{number}"));
        cluster.settle();
        assert!(matches!(response.try_recv(), Ok(Ok(_))));
        let committed = cluster.at(leader).status().commit;
        for id in cluster.others(leader) {
            assert_eq!(cluster.at(id).status().commit, committed, "replica {id}");
            let hard_state = cluster.at(id).parts().store.storage.load().expect("loads");
            let saved = hard_state.expect("is bootstrapped").hard_state.commit;
            // An append carries the previous entry's index as its commit index.
            assert_eq!(saved, committed - 1, "replica {id}");
        }
        let saved = cluster.at(leader).parts().store.storage.load();
        let saved = saved.expect("loads").expect("is bootstrapped");
        assert_eq!(saved.hard_state.commit, committed - 1);
    }
}
