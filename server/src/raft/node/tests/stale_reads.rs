//! Tests linearizable reads that reach a deposed leader.

use super::*;

impl Cluster {
    /// Returns the messages that replica `id` sends next, without delivering them.
    fn intercept(&mut self, id: u64) -> Vec<Message> {
        self.work(id);
        self.in_flight.drain(..).collect()
    }

    fn deliver_all(&mut self, messages: &[Message]) {
        for message in messages {
            self.deliver(message.clone());
        }
    }

    /// Lets leader 1 confirm its pending read, and returns the heartbeat response that it didn't
    /// need. The read's result is lost.
    fn confirm_read_with_late_response(&mut self) -> Vec<Message> {
        let heartbeats = self.intercept(1);
        self.deliver_all(&heartbeats);

        let on_time = self.intercept(2);
        let late = self.intercept(3);
        self.deliver_all(&on_time);
        self.intercept(1);
        late
    }

    /// Elects replica 2 and commits an entry, without leader 1 noticing.
    fn depose_leader(&mut self) {
        let handover = Message {
            to: 2,
            ..self.at(1).timeout_now().expect("should be the leader")
        };
        self.deliver(handover);
        self.isolate(1);
        self.settle();
        self.propose_all(2, 1..=1);
        self.heal();
        assert!(self.is_leader(1));
    }

    /// Asserts that `late` doesn't confirm read 99 on replica 1.
    #[track_caller]
    fn assert_read_unconfirmed_by(&mut self, late: &[Message]) {
        self.deliver_all(late);
        self.work(1);

        let reads = &self.members[&1].reads;
        assert!(reads.iter().all(|read| read.read_id != 99), "{reads:?}");
    }
}

#[test]
fn repeated_request_from_a_follower_does_not_confirm_a_newer_read() {
    for is_duplicate in [false, true] {
        let mut cluster = Cluster::new(3, 1_000, 100);
        cluster.elect(1);
        cluster.at(2).read_index(7);
        let first = cluster.intercept(2);
        cluster.at(2).read_index(7);
        let retry = cluster.intercept(2);

        cluster.deliver_all(&first);
        let late = cluster.confirm_read_with_late_response();
        cluster.depose_leader();

        cluster.at(1).read_index(99);
        cluster.deliver_all(if is_duplicate { &first } else { &retry });
        cluster.assert_read_unconfirmed_by(&late);
    }
}

#[test]
fn leader_retrying_its_own_read_does_not_confirm_a_newer_one() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.at(1).read_index(7);
    let late = cluster.confirm_read_with_late_response();
    cluster.depose_leader();

    cluster.at(1).read_index(99);
    cluster.at(1).read_index(7);
    cluster.assert_read_unconfirmed_by(&late);
}

#[test]
fn response_to_an_earlier_attempt_completes_the_read() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.at(2).read_index(7);
    let first = cluster.intercept(2);
    cluster.at(2).read_index(7);
    cluster.intercept(2);

    cluster.deliver_all(&first);
    cluster.settle();
    assert_eq!(cluster.members[&2].reads[0].read_id, 7);
}

#[test]
fn former_leader_does_not_relay_a_read() {
    let mut cluster = Cluster::new(3, 1_000, 100);
    cluster.elect(1);
    cluster.at(3).read_index(7);
    let request = cluster.intercept(3);
    cluster.depose_leader();
    cluster.tick(5);
    assert_eq!(cluster.at(1).leader_id(), ReplicaId(2));

    cluster.deliver_all(&request);
    assert_eq!(cluster.intercept(1), []);
}
