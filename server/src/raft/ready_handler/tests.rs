//! Tests of several replicas in one thread, with storage that records each write.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use bytes::Bytes;
use raft::eraftpb::{HardState, Message};
use tokio::sync::oneshot;
use trimtab_registry::event::Event;
use trimtab_registry::state::Registry;

use super::super::config::ReplicaConfig;
use super::super::entry::encode_command;
use super::super::error::ProposeError;
use super::super::membership::Membership;
use super::super::message::check;
use super::super::status::{ConsensusStatus, Role};
use super::super::testing::{founders, register};
use super::{Parts, ReadyHandler};
use crate::raft::apply_listener::ApplyListener;
use crate::raft::initial_state::founding;
use crate::raft::request::{Answer, Input};
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::{Round, Storage};
use crate::raft::storage::testing::Disk;
use crate::raft::traits::{ReplicaStorage, Transport};

mod halt;
mod snapshots;

/// A write that the storage made durable.
#[derive(Debug, Clone, PartialEq)]
struct Written {
    entries: Vec<u64>,
    hard_state: HardState,
}

struct Noting {
    storage: Storage,
    written: Vec<Written>,
    reopened: u32,
}

/// Makes every write to the disk fail, or repairs the disk.
fn set_broken(disk: &Disk, is_broken: bool) {
    if is_broken {
        disk.fail_after(0)
    } else {
        disk.repair()
    }
}

impl ReplicaStorage for Noting {
    fn storage(&mut self) -> &mut Storage {
        &mut self.storage
    }

    fn reopen(&mut self) -> Result<(), StorageError> {
        self.reopened += 1;
        self.storage.reopen()
    }

    fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        self.storage.save(round)?;
        self.written.push(Written {
            entries: round.entries.iter().map(|entry| entry.index).collect(),
            hard_state: *round.hard_state,
        });
        Ok(())
    }
}

#[derive(Default)]
struct Letters(Vec<Message>);

impl Transport for Letters {
    fn send(&mut self, message: Message) {
        self.0.push(message);
    }

    fn follow(&mut self, _: &Membership) {}
}

/// Records the number of instances at each call.
#[derive(Default)]
struct Watching {
    instances: Vec<usize>,
}

fn instances_in(registry: &Registry) -> usize {
    let services = registry.services();
    services.map(|service| service.instances().len()).sum()
}

impl ApplyListener for Watching {
    fn applied(&mut self, registry: &Registry, _: &[Event]) {
        self.instances.push(instances_in(registry));
    }

    fn restored(&mut self, registry: &Registry) {
        self.instances.push(instances_in(registry));
    }

    fn role_changed(&mut self, _: &ConsensusStatus) {}
}

type TestEngine = ReadyHandler<Noting, Watching, Letters>;

fn engine(id: u64, count: u64) -> TestEngine {
    engine_on(&Disk::default(), id, count)
}

fn engine_on(disk: &Disk, id: u64, count: u64) -> TestEngine {
    engine_with(disk, id, count, 1_000)
}

fn engine_with(disk: &Disk, id: u64, count: u64, snapshot_count: u64) -> TestEngine {
    let identity = Identity::without_cluster(id, 10 + id);
    let (path, segment_bytes) = (Path::new("memory"), 16 << 10);
    let opened = Storage::open_on(path, disk.attach(), segment_bytes, identity);
    let mut storage = opened.expect("opens");
    assert_eq!(storage.load().expect("loads"), None);
    let restored = founding(&founders(count));
    let founded = storage.found(1, &restored.snapshot, &restored.hard_state);
    founded.expect("founds");
    let config = ReplicaConfig {
        snapshot_count,
        trailing_entries: 10,
        ..ReplicaConfig::new(identity, id)
    };
    let parts = Parts {
        store: Noting {
            storage,
            written: Vec::new(),
            reopened: 0,
        },
        listener: Watching::default(),
        transport: Letters::default(),
    };
    let mut engine = ReadyHandler::start(&config, restored, parts).expect("starts");
    engine.round([], 0).expect("works");
    engine
}

struct Trio {
    engines: BTreeMap<u64, TestEngine>,
    disks: BTreeMap<u64, Disk>,
    /// A replica that is paused. Messages to it are lost.
    frozen: Option<u64>,
}

impl Trio {
    fn new() -> Self {
        let disks: BTreeMap<_, _> = (1..=3).map(|id| (id, Disk::default())).collect();
        let engines = disks
            .iter()
            .map(|(id, disk)| (*id, engine_on(disk, *id, 3)));
        Self {
            engines: engines.collect(),
            disks,
            frozen: None,
        }
    }

    fn at(&mut self, id: u64) -> &mut TestEngine {
        self.engines.get_mut(&id).expect("is a member")
    }

    fn others(&self, id: u64) -> Vec<u64> {
        self.engines
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect()
    }

    fn tick(&mut self) {
        let frozen = self.frozen;
        let running = self
            .engines
            .iter_mut()
            .filter(|engine| Some(*engine.0) != frozen);
        for (_, engine) in running {
            engine.round([], 1).expect("works");
        }
        self.settle();
    }

    /// Delivers the waiting messages from one replica to another. Its messages to others are lost.
    fn carry(&mut self, from: u64, to: u64) {
        let letters = std::mem::take(&mut self.at(from).parts().transport.0);
        let letters = letters.into_iter().filter(|letter| letter.to == to);
        let messages = letters.inspect(|message| check(message).expect("is well formed"));
        let input = Input::Step {
            from_disk: 10 + from,
            messages: messages.collect(),
        };
        self.at(to).round([input], 0).expect("works");
    }

    /// Delivers messages until there are none.
    fn settle(&mut self) {
        loop {
            let sent = self
                .engines
                .values_mut()
                .map(|engine| &mut engine.parts().transport);
            let mut letters: VecDeque<Message> = sent.flat_map(|sent| sent.0.drain(..)).collect();
            if letters.is_empty() {
                return;
            }
            while let Some(letter) = letters.pop_front() {
                let to = letter.to;
                if self.frozen == Some(to) {
                    continue;
                }
                check(&letter).expect("is well formed");
                let input = Input::Step {
                    from_disk: 10 + letter.from,
                    messages: vec![letter],
                };
                self.at(to).round([input], 0).expect("works");
            }
        }
    }

    /// Advances the time until all replicas know the same leader.
    fn leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.tick();
            let leader = self.at(1).status().leader_id;
            let known = |engine: &TestEngine| engine.status().leader_id == leader;
            if leader != 0 && self.engines.values().all(known) {
                return leader;
            }
        }
        panic!("no leader");
    }
}

fn propose(
    engine: &mut TestEngine,
    instance: &str,
) -> oneshot::Receiver<Result<Answer, ProposeError>> {
    let (reply, answer) = oneshot::channel();
    let command: Bytes = encode_command(&register("catalog", instance));
    let input = Input::Propose(vec![(command, reply)]);
    engine.round([input], 0).expect("works");
    answer
}

#[test]
fn all_proposals_of_a_round_share_one_write() {
    let mut engine = engine(1, 1);
    assert_eq!(engine.status().role, Role::Leader);
    let before = engine.parts().store.written.len();
    let (inputs, mut answers): (Vec<_>, Vec<_>) = (0..50)
        .map(|number| {
            let (reply, answer) = oneshot::channel();
            let command = encode_command(&register("catalog", &format!("i{number}")));
            (Input::Propose(vec![(command, reply)]), answer)
        })
        .unzip();
    engine.round(inputs, 0).expect("works");
    let written = &engine.parts().store.written[before..];
    assert_eq!(written.len(), 1);
    assert_eq!(written[0].entries.len(), 50);
    for answer in &mut answers {
        let answer = answer.try_recv().expect("is answered");
        assert!(answer.expect("is applied").result.is_ok());
    }
}

#[test]
fn proposal_through_a_follower_is_answered_there() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    let follower = trio.others(leader)[0];
    let mut answer = propose(trio.at(follower), "i0");
    trio.settle();
    let answer = answer.try_recv().expect("is answered").expect("is applied");
    assert!(answer.result.is_ok());
    assert_eq!(instances_in(trio.at(follower).replica().registry()), 1);
}

#[test]
fn proposal_that_a_frozen_leader_did_not_take_is_refused_when_another_one_leads() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    let follower = trio.others(leader)[0];
    trio.frozen = Some(leader);
    let mut answer = propose(trio.at(follower), "i0");
    let refused = (0..100).find_map(|_| {
        trio.tick();
        answer.try_recv().ok()
    });
    let refused = refused.expect("is answered");
    assert!(
        matches!(refused, Err(ProposeError::NotLeader { .. })),
        "{refused:?}"
    );
    assert!(trio.at(follower).status().has_leader());
}

#[test]
fn stopping_leader_transfers_leadership_first() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    let term = trio.at(leader).status().term;
    trio.at(leader).round([Input::Stop], 0).expect("works");
    assert!(!trio.at(leader).is_done());
    // No time passes, so only a transfer can elect another leader.
    trio.settle();
    assert!(trio.at(leader).is_done());
    for other in trio.others(leader) {
        let status = trio.at(other).status();
        assert!(status.has_leader() && status.leader_id != leader);
        assert_eq!(status.term, term + 1);
    }
}

#[test]
fn stalled_leader_counts_as_leaderless_until_a_quorum_answers() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    assert!(trio.at(leader).status().has_leader());
    trio.at(leader).report_stall();
    trio.at(leader).round([], 1).expect("works");
    assert!(!trio.at(leader).status().has_leader());
    trio.tick();
    trio.tick();
    assert!(trio.at(leader).status().has_leader());
}

/// A replica that restarts counts votes by the members up to its saved commit index. So that index
/// must not be far behind the applied one.
#[test]
fn entries_are_saved_with_the_current_commit_index() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    for number in 0..5 {
        let mut answer = propose(trio.at(leader), &format!("i{number}"));
        trio.settle();
        assert!(matches!(answer.try_recv(), Ok(Ok(_))));
        let committed = trio.at(leader).status().commit;
        for id in trio.others(leader) {
            assert_eq!(trio.at(id).status().commit, committed, "replica {id}");
            let hard_state = trio.at(id).parts().store.storage.load().expect("loads");
            let saved = hard_state.expect("was founded").hard_state.commit;
            // A message with an entry has the commit index of the previous entry.
            assert_eq!(saved, committed - 1, "replica {id}");
        }
        let saved = trio.at(leader).parts().store.storage.load();
        let saved = saved.expect("loads").expect("was founded");
        assert_eq!(saved.hard_state.commit, committed - 1);
    }
}
