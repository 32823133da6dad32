//! Tests how long commands wait for lost callers, from replica 1's point of view.

use trimtab_registry::name::ServiceName;

use super::*;
use crate::callers::cluster_acks::{Acks, ClusterAcks};
use crate::callers::counts::Origin;
use crate::callers::wait_after_loss::ReconnectCheck;

fn catalog() -> ServiceName {
    ServiceName::parse("catalog").expect("valid")
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn counts(clients: u32, xds: u32) -> CallerCounts {
    let mut counts = CallerCounts::default();
    counts.update(&catalog(), &Origin::Immediately, |_| clients);
    counts.update(
        &catalog(),
        &Origin::WithBackoff("shop (gRPC Go 1.80)".into()),
        |_| xds,
    );
    counts
}

fn running(run: u64, clients: u32, xds: u32) -> PollResult {
    let counts = counts(clients, xds);
    PollResult::Running { run, counts }
}

/// Applies poll results for replicas 1 and 2, with only replica 1 in the quorum.
fn poll(lost: &mut LostCallers, now: u64, local: PollResult, other: PollResult) {
    lost.update(
        at(now),
        [(ReplicaId(1), local), (ReplicaId(2), other)].into(),
        &[ReplicaId(1)].into(),
    );
}

/// Starts with one caller of each kind on replica 1 and two on replica 2, then applies `result` for
/// replica 2 at 10 seconds.
fn after(result: PollResult) -> LostCallers {
    let mut lost = LostCallers::new(ReplicaId(1));
    poll(&mut lost, 9, running(1, 1, 1), running(2, 2, 2));
    assert!(
        acks(&lost, 9, counts(0, 0)).is_complete(),
        "no callers lost yet"
    );
    poll(&mut lost, 10, running(1, 1, 1), result);
    lost
}

fn acks_by(
    reconnect_check: ReconnectCheck,
    lost: &LostCallers,
    now: u64,
    connected: CallerCounts,
) -> Acks {
    let mut cluster = ClusterAcks::default();
    cluster.connected = connected;
    for loss in lost.losses(at(now)) {
        cluster.add_loss(loss);
    }
    cluster.acks_by(reconnect_check, &[catalog()], 9)
}

fn acks(lost: &LostCallers, now: u64, connected: CallerCounts) -> Acks {
    acks_by(ReconnectCheck::ByCount, lost, now, connected)
}

/// Returns the first second, from `now`, at which the wait ends if `connected` doesn't change.
fn complete_at(lost: &LostCallers, now: u64, connected: CallerCounts) -> Option<u64> {
    (now..now + 1_000).find(|now| acks(lost, *now, connected.clone()).is_complete())
}

#[test]
fn client_crate_callers_get_eight_seconds_regardless_of_count() {
    for result in [
        PollResult::Stopped,
        PollResult::Unresponsive,
        running(3, 0, 0),
    ] {
        let lost = after(result);
        assert_eq!(acks(&lost, 10, counts(1, 3)).absent, 2);
        assert_eq!(complete_at(&lost, 10, counts(1, 3)), Some(18));
        assert_eq!(complete_at(&lost, 10, counts(3, 3)), Some(18));
    }
}

#[test]
fn xds_callers_of_a_stopped_replica_get_150_seconds() {
    let lost = after(PollResult::Stopped);
    assert_eq!(complete_at(&lost, 10, counts(3, 2)), Some(160));
    let reason_to_wait = "replica 2 has stopped or restarted; its callers may use an older route for up to another \
         132s. Not yet reconnected: 1 × \"shop (gRPC Go 1.80)\"";
    assert_eq!(
        acks(&lost, 28, counts(3, 2)).reasons_to_wait,
        [reason_to_wait]
    );
}

#[test]
fn waits_for_xds_callers_to_leave_a_hung_replica() {
    let mut lost = after(PollResult::Unresponsive);
    for now in 11..=360 {
        poll(&mut lost, now, running(1, 3, 1), PollResult::Unresponsive);
        let acks = acks(&lost, now, counts(3, 1));
        assert_eq!((acks.is_complete(), acks.absent), (false, 2), "at {now} s");
        assert!(acks.reasons_to_wait[0].ends_with("kill replica 2 to make them reconnect"));
    }
    assert_eq!(complete_at(&lost, 360, counts(3, 1)), Some(430));
    assert_eq!(complete_at(&lost, 360, counts(3, 3)), Some(360));
}

#[test]
fn killing_a_hung_replica_shortens_the_wait() {
    let mut lost = after(PollResult::Unresponsive);
    poll(&mut lost, 30, running(1, 3, 1), PollResult::Stopped);
    // The replica's host is then powered off.
    poll(&mut lost, 31, running(1, 3, 1), PollResult::Unresponsive);
    assert!(!acks(&lost, 31, counts(3, 1)).reasons_to_wait[0].contains("kill"));
    assert_eq!(complete_at(&lost, 31, counts(3, 1)), Some(180));
    assert_eq!(complete_at(&lost, 31, counts(3, 3)), Some(38));
}

#[test]
fn removing_a_hung_replica_does_not_shorten_the_wait() {
    let mut lost = after(PollResult::Unresponsive);
    lost.update(
        at(30),
        [(ReplicaId(1), running(1, 3, 1))].into(),
        &[ReplicaId(1)].into(),
    );
    assert_eq!(complete_at(&lost, 30, counts(3, 1)), Some(430));
}

#[test]
fn recovered_replica_leaves_no_loss() {
    let mut lost = after(PollResult::Unresponsive);
    poll(&mut lost, 12, running(1, 1, 1), running(2, 2, 2));
    assert_eq!(lost.losses(at(12)), []);
}

#[test]
fn teardown_does_not_mistake_new_xds_callers_for_lost_ones() {
    for (result, end) in [(PollResult::Stopped, 160), (PollResult::Unresponsive, 430)] {
        let lost = after(result);
        let is_complete =
            |now| acks_by(ReconnectCheck::ByTime, &lost, now, counts(3, 3)).is_complete();
        assert_eq!((is_complete(end - 1), is_complete(end)), (false, true));
    }
}

#[test]
fn timer_resets_while_replica_is_in_quorum_or_quorum_is_lost() {
    for quorum in [BTreeSet::from([1, 2].map(ReplicaId)), BTreeSet::new()] {
        let mut lost = after(PollResult::Unresponsive);
        for now in 11..=1_000 {
            let results = [
                (ReplicaId(1), running(1, 1, 1)),
                (ReplicaId(2), PollResult::Unresponsive),
            ];
            lost.update(at(now), results.into(), &quorum);
        }
        assert_eq!(complete_at(&lost, 1_000, counts(3, 3)), Some(1_008));
        assert_eq!(complete_at(&lost, 1_000, counts(3, 1)), Some(1_420));
    }
}

#[test]
fn election_does_not_revive_an_old_loss() {
    let mut lost = after(PollResult::Stopped);
    let results = [
        (ReplicaId(1), running(1, 1, 1)),
        (ReplicaId(2), PollResult::Stopped),
    ];
    lost.update(at(500), results.into(), &BTreeSet::new());
    assert_eq!(complete_at(&lost, 500, counts(1, 1)), Some(508));
}

#[test]
fn restart_keeps_own_callers_and_those_of_a_hung_replica() {
    let mut before = LostCallers::new(ReplicaId(1));
    poll(&mut before, 9, running(1, 1, 1), running(2, 2, 2));
    let mut lost =
        LostCallers::after_restart(ReplicaId(1), before.losses_to_persist(at(9), &counts(1, 1)));
    lost.update(
        at(60),
        [(ReplicaId(1), running(3, 0, 0))].into(),
        &BTreeSet::new(),
    );
    assert_eq!(complete_at(&lost, 60, counts(3, 2)), Some(210));
    assert_eq!(complete_at(&lost, 60, counts(3, 3)), Some(68));

    let persisted = after(PollResult::Unresponsive).losses_to_persist(at(20), &counts(1, 1));
    let lost = LostCallers::after_restart(ReplicaId(1), persisted);
    assert_eq!(complete_at(&lost, 0, counts(3, 2)), Some(420));

    let without_file = LostCallers::after_restart(ReplicaId(1), Vec::new());
    assert_eq!(complete_at(&without_file, 0, counts(0, 0)), Some(8));
}

#[test]
fn shed_callers_count_once_despite_retries() {
    let mut lost = LostCallers::new(ReplicaId(1));
    poll(&mut lost, 9, running(1, 750, 0), running(2, 750, 0));
    for now in 10..=100 {
        lost.record_local(at(now), Cause::Shed, &CallerCounts::default());
        poll(&mut lost, now, running(1, 809, 0), PollResult::Stopped);
        assert_eq!(acks(&lost, now, counts(809, 0)).absent, 691, "at {now} s");
    }
    assert_eq!(complete_at(&lost, 100, counts(809, 0)), Some(108));
    lost.record_local(at(200), Cause::ShedXds, &CallerCounts::default());
    assert_eq!(complete_at(&lost, 200, counts(1_500, 0)), Some(350));
}

#[test]
fn teardown_waits_one_poll_window_for_polling_callers() {
    let mut expected = CallerCounts::default();
    let origin = Origin::AtNextPoll {
        kind: "poller".into(),
        within_seconds: 70,
    };
    expected.update(&catalog(), &origin, |_| 1);
    let waits_after = |seconds| {
        let loss = Loss {
            cause: Cause::Stopped,
            age: at(seconds),
            expected: expected.clone(),
            ..Loss::default()
        };
        loss.reason_to_wait(&CallerCounts::default(), ReconnectCheck::ByTime)
            .is_some()
    };
    assert_eq!([69, 70].map(waits_after), [true, false]);
}
