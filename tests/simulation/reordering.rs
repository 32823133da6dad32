//! An adversarial scheduler for replicas, and a reader that checks for stale reads.
//!
//! A deposed leader is only dangerous until it learns of the new term. The network alone rarely
//! delivers anything interesting in that window, so a replica that resumes from a pause sees its
//! recent messages again, in any order, before it gets the news.

use rand::seq::SliceRandom as _;
use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::message;

use crate::faults::REORDERING;
use crate::machines::machine_index;
use crate::packet::{Node, Outbox, Packet, Reply, Request, Response};
use crate::world::{Event, World};

/// Number of Raft messages per replica that can be delivered again.
const REPLAYED_MAX: usize = 32;
/// Probability that a packet shares a round with the next packet or tick.
const BATCHED_PER_MILLE: u64 = 200;

impl World {
    fn is_reordering(&self) -> bool {
        !self.healed && self.kinds & (1 << REORDERING) != 0
    }

    /// Delivers a packet to a replica, which may hold it for the next round.
    pub(crate) fn deliver(
        &mut self,
        from: Node,
        to: ReplicaId,
        packet: Packet,
    ) -> Result<(), String> {
        if !self.is_reordering() {
            return self.with_host(to, |host| host.take(packet));
        }

        if packet.may_be_duplicated() {
            let recent = &mut self.machines[machine_index(to)].recent_packets;
            if recent.len() == REPLAYED_MAX {
                recent.pop_front();
            }
            recent.push_back((from, packet.clone()));
        }

        if self.rng.per_mille(BATCHED_PER_MILLE) {
            self.with_host(to, |host| host.queue(packet))
        } else {
            self.with_host(to, |host| host.take(packet))
        }
    }

    /// Reorders the events that waited for a paused replica, and adds duplicates of its last
    /// messages.
    pub(crate) fn reorder_inbox(&mut self, replica: ReplicaId, inbox: &mut Vec<Event>) {
        if inbox.is_empty() || !self.is_reordering() {
            return;
        }
        let machine = &mut self.machines[machine_index(replica)];
        let Some(host) = &machine.host else {
            return;
        };
        let term = host.replica().term();

        // Watch streams are ordered, so their messages stay out of the shuffle.
        let is_ordered = |event: &mut Event| matches!(event, Event::StreamMessage { .. });
        let ordered: Vec<Event> = inbox.extract_if(.., is_ordered).collect();

        let to = Node::Replica(replica);
        for (from, packet) in machine.recent_packets.drain(..) {
            inbox.push(Event::Arrive { from, to, packet });
        }
        inbox.shuffle(self.rng.generator());
        inbox.sort_by_cached_key(|event| raft_term(event) > Some(term));
        inbox.extend(ordered);
    }

    /// Sends a linearizable read to a random replica, and schedules the next one.
    pub(crate) fn probe_read(&mut self) {
        if !self.is_reordering() {
            return;
        }

        // The request's ID is the index that the read must reach, so the reader needs no state.
        let committed = self.ledger.registry().applied().index;
        let replica = self.rng.replica(self.replicas());
        let mut out = Outbox::default();
        out.call(Node::Reader, replica, committed, Request::Read(Vec::new()));
        out.wakes.push(self.rng.between(1, 200));
        self.dispatch_now(Node::Reader, out);
    }

    /// Checks that a read includes everything that was committed before it was sent.
    pub(crate) fn check_read(&mut self, response: &Response) -> Result<(), String> {
        let Reply::Read(index, _) = response.reply else {
            return Ok(());
        };

        self.counts.reads += 1;
        let committed = response.id;
        if index < committed {
            return Err(format!(
                "a read returned index {index}, but was sent after {committed} was committed"
            ));
        }
        Ok(())
    }
}

fn raft_term(event: &Event) -> Option<u64> {
    match event {
        Event::Arrive {
            packet: Packet::Raft { bytes, .. },
            ..
        } => Some(message::decode(bytes.clone()).ok()?.term),
        _ => None,
    }
}
