//! Tests for snapshots that run concurrently with writes, or fail.

use trimtab_registry::command::Command;
use trimtab_registry::instance::Metadata;

use super::super::super::snapshot::SnapshotTask;
use super::*;
use crate::raft::node::decode_snapshot_message;

/// Returns a registration of nearly 4 KiB.
fn large_command(number: usize) -> Command {
    let mut command = register("catalog", &format!("i{number}"));
    if let Command::Register(register) = &mut command {
        let pairs = (0..7).map(|pair| (format!("k{pair}"), format!("{number:0500}")));
        register.instance.metadata = Metadata::new(pairs.collect()).expect("fits");
    }
    command
}

fn propose_all(handler: &mut TestHandler, numbers: std::ops::Range<usize>) {
    let (inputs, responses): (Vec<_>, Vec<_>) = numbers
        .map(|number| {
            let (reply, response) = oneshot::channel();
            let command = encode_command(&large_command(number));
            (Input::Propose(command, reply), response)
        })
        .unzip();
    handler.run_round(inputs, 0).expect("works");
    for mut response in responses {
        let response = response.try_recv().expect("has a result");
        assert!(response.expect("is applied").result.is_ok());
    }
}

/// Returns a single replica with a few megabytes of state, and its pending snapshot task.
fn with_task(disk: &Disk) -> (TestHandler, SnapshotTask) {
    let mut handler = handler_with(disk, 1, 1, 700);
    for start in (0..800).step_by(200) {
        propose_all(&mut handler, start..start + 200);
    }
    let task = handler.due_snapshot_task().expect("is due");
    assert!(handler.due_snapshot_task().is_none(), "one at a time");
    (handler, task)
}

#[test]
fn snapshot_does_not_block_writes() {
    let disk = Disk::default();
    let (mut handler, task) = with_task(&disk);
    let index = handler.status().applied;
    propose_all(&mut handler, 800..820);
    let done = task.run();
    propose_all(&mut handler, 820..830);
    assert_eq!(handler.status().snapshot_index, 1);
    handler
        .run_round([Input::Snapshot(done)], 0)
        .expect("works");
    let status = handler.status();
    assert_eq!(status.snapshot_index, index);
    assert!(status.snapshot_bytes > 2 << 20);
    let saved = handler.parts().store.load().expect("loads");
    let saved = saved.expect("exists");
    assert_eq!(
        saved.base.index,
        index - 10,
        "trailing entries should be kept"
    );
    let last = saved.entries.last().map(|entry| entry.index);
    assert_eq!(last, Some(status.applied));
    assert!(handler.due_snapshot_task().is_none(), "few entries since");
}

#[test]
fn snapshot_is_retried_after_a_disk_failure() {
    for is_written_before in [false, true] {
        let disk = Disk::default();
        let (mut handler, task) = with_task(&disk);
        let mut task = Some(task);
        let mut run = || task.take().map(|task| Input::Snapshot(task.run()));
        let written = is_written_before.then(&mut run).flatten();
        set_broken(&disk, true);
        let command = encode_command(&large_command(900));
        let (reply, _response) = oneshot::channel();
        let propose = Input::Propose(command, reply);
        handler.run_round([propose], 0).expect("works");
        assert!(handler.status().halted.is_some());
        let late = written.or_else(run);
        set_broken(&disk, false);
        for _ in 0..20 {
            handler.run_round([], 1).expect("works");
        }
        assert_eq!(handler.status().role, Role::Leader);
        // The next attempt succeeds, and the result of the first is ignored.
        let task = handler.due_snapshot_task().expect("is due again");
        handler.run_round(late, 0).expect("works");
        assert_eq!(handler.status().snapshot_index, 1);
        handler
            .run_round([Input::Snapshot(task.run())], 0)
            .expect("works");
        assert!(handler.status().snapshot_index > 700);
    }
}

fn run_task(handler: &mut TestHandler, task: SnapshotTask) {
    let done = Input::Snapshot(task.run());
    handler.run_round([done], 0).expect("works");
}

/// Returns a single replica whose snapshot just failed on a disk that only has room for the log.
fn with_failed_snapshot(disk: &Disk) -> TestHandler {
    let (mut handler, task) = with_task(disk);
    disk.set_free_space(1 << 20);
    run_task(&mut handler, task);
    handler
}

#[test]
fn failing_snapshot_is_retried_with_backoff_while_writes_continue() {
    let disk = Disk::default();
    let mut handler = with_failed_snapshot(&disk);
    let files = disk.files().len();

    let mut retry_ticks = Vec::new();
    for tick in 1..=1_820 {
        handler.run_round([], 1).expect("works");
        if let Some(task) = handler.due_snapshot_task() {
            run_task(&mut handler, task);
            retry_ticks.push(tick);
        }
        assert_eq!(handler.status().halted, None);
    }
    assert_eq!(retry_ticks, [20, 60, 140, 300, 620, 1_220, 1_820]);
    assert_eq!(disk.files().len(), files, "retries should leave no files");
    let error = handler.status().snapshot_error.expect("says why");
    assert!(error.contains("no storage space"), "{error}");
    propose_all(&mut handler, 800..810);

    disk.heal();
    handler.run_round([], 600).expect("works");
    let task = handler.due_snapshot_task().expect("is due again");
    run_task(&mut handler, task);
    let status = handler.status();
    assert_eq!(status.snapshot_index, status.applied);
    assert_eq!(status.snapshot_error, None);
}

#[test]
fn final_snapshot_skips_the_backoff() {
    let disk = Disk::default();
    let mut handler = with_failed_snapshot(&disk);
    disk.heal();

    let task = handler.final_snapshot_task().expect("is due");
    run_task(&mut handler, task);
    let status = handler.status();
    assert_eq!(status.snapshot_index, status.applied);
}

#[test]
fn failing_to_install_a_snapshot_halts_the_replica() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    cluster.frozen = Some(follower);
    for number in 0..1_000 {
        drop(propose(cluster.at(leader), &format!("i{number}")));
        cluster.settle();
    }
    let write = cluster.at(leader).due_snapshot_task().expect("is due");
    run_task(cluster.at(leader), write);

    cluster.frozen = None;
    let read = (0..100).find_map(|_| {
        cluster.tick();
        cluster.at(leader).due_snapshot_task()
    });
    run_task(cluster.at(leader), read.expect("the follower needs it"));
    let sent = cluster.at(leader).parts().transport.0.pop();
    let message = sent.expect("the snapshot was sent");
    let state = decode_snapshot_message(&message).expect("decodes");

    cluster.disks[&follower].set_free_space(0);
    let install = Input::Install {
        from_disk: 10 + leader,
        message: Box::new(message),
        state: Box::new(state),
    };
    cluster.at(follower).run_round([install], 0).expect("works");
    let reason = cluster.at(follower).status().halted.expect("is halted");
    assert!(reason.contains(".snapshot"), "{reason}");
}
