//! Replays a recorded log, and requires the recorded outcomes.
//!
//! A failure means that this code applies existing commands differently, so replicas would diverge
//! during an upgrade. Gate the change on `Registry::cluster_version`. Never re-record the log of a
//! released cluster version, which is why `TRIMTAB_BLESS` has no effect here.

use std::{fs, mem};

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use prost::Message;
use trimtab_registry::command::{Command, ConfirmNotification};
use trimtab_registry::instance::InstanceSpec;
use trimtab_registry::rollout::Move;

use crate::rollout::{move_request, start};
use crate::steps::{GROUPS, SERVICES, steps};
use crate::world::*;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/log-v1.binpb");

#[derive(Message)]
struct Log {
    #[prost(message, repeated, tag = 1)]
    entries: Vec<Entry>,
}

#[derive(Message, PartialEq)]
struct Entry {
    /// Index 1 starts over with an empty registry.
    #[prost(uint64, tag = 1)]
    index: u64,
    #[prost(bytes, tag = 2)]
    command: Vec<u8>,
    #[prost(bool, tag = 3)]
    is_accepted: bool,
    #[prost(fixed64, tag = 4)]
    outcome_hash: u64,
}

fn apply(world: &mut World, command: &Command) -> Entry {
    let is_accepted = world.apply(command).is_ok();
    let [latest, _] = world.registry.outcome_hashes();
    Entry {
        index: latest.index,
        command: command.encode(),
        is_accepted,
        outcome_hash: latest.hash,
    }
}

#[test]
fn recorded_commands_have_their_recorded_outcomes() {
    let log = Log::decode(&*fs::read(PATH).unwrap()).unwrap();
    let mut world = World::default();
    let mut types = Vec::new();

    for (position, recorded) in log.entries.iter().enumerate() {
        if recorded.index == 1 {
            world = World::default();
        }

        let command = Command::decode(&recorded.command).unwrap();
        let replayed = apply(&mut world, &command);
        assert_eq!(
            (replayed.is_accepted, replayed.outcome_hash),
            (recorded.is_accepted, recorded.outcome_hash),
            "entry {position} needs a version gate: {command:#?}"
        );

        let kind = mem::discriminant(&command);
        if !types.contains(&kind) {
            types.push(kind);
        }
    }
    assert_eq!(types.len(), 18, "the log lacks a command type");
}

#[test]
#[ignore = "overwrites the recorded log"]
fn record() {
    let mut entries = Vec::new();
    let mut runner = TestRunner::deterministic();

    // Record many short histories, because a long random one ends up tearing everything down.
    for _ in 0..70 {
        record_random_history(&mut runner, &mut entries);
    }
    record_capacity_boundaries(&mut entries);

    fs::write(PATH, Log { entries }.encode_to_vec()).unwrap();
}

fn record_random_history(runner: &mut TestRunner, entries: &mut Vec<Entry>) {
    let mut world = World::default();
    for service in SERVICES {
        for group in GROUPS {
            entries.push(apply(
                &mut world,
                &register(service, group, &format!("{group}-0")),
            ));
        }
    }

    for _ in 0..60 {
        let step = steps().new_tree(runner).unwrap().current();
        let command = step.command(&world.registry);
        entries.push(apply(&mut world, &command));
    }

    let rollout = move_request(&world.registry, "s0", Move::Stay);
    let confirm = Command::ConfirmNotification(ConfirmNotification {
        id: rollout.id,
        revision: rollout.from,
    });
    for command in [confirm, forget(&SERVICES), Command::SetClusterVersion(1)] {
        entries.push(apply(&mut world, &command));
    }
}

/// Records changes at the capacity guards' limits, which random commands rarely hit.
fn record_capacity_boundaries(entries: &mut Vec<Entry>) {
    let changes = [
        shift(vec![to("s", switch("v2"))], change()),
        shift(vec![to("s", canary("v2", 5_000))], change()),
        start(&[("s", "v2")]),
    ];

    for size in [1, 24, 25, 49, 50, 89, 90, 99, 100] {
        for change in &changes {
            let mut world = World::default();
            let sized = InstanceSpec {
                capacity: capacity(size),
                ..spec("v2", "b")
            };
            for command in [
                &register("s", "v1", "a"),
                &register_spec("s", sized),
                change,
            ] {
                entries.push(apply(&mut world, command));
            }

            for _ in 0..6 {
                let advance = world.move_to(Move::Advance);
                entries.push(apply(&mut world, &advance));
            }
        }
    }
}
