//! Sends messages between machines, and schedules their arrival.

use crate::packet::{Call, Node, Outbox, Packet, Request};
use crate::world::{Event, World};

impl World {
    /// Sends a node's outgoing messages with no added delay.
    pub(crate) fn dispatch_now(&mut self, from: Node, out: Outbox) {
        self.dispatch(from, out, 0);
    }

    pub(crate) fn send_now(&mut self, from: Node, to: Node, packet: Packet) {
        self.send(from, to, packet, 0);
    }

    pub(crate) fn dispatch(&mut self, from: Node, out: Outbox, delay: u64) {
        for wait in out.wakes {
            self.at(self.now + wait, Event::Actor(from));
        }
        let asks = |(_, packet): &(Node, Packet)| {
            matches!(
                packet,
                Packet::Call(Call {
                    request: Request::Propose(_),
                    ..
                })
            )
        };
        if let Node::Instance(number) = from
            && out.sends.iter().any(asks)
        {
            self.fleet[number].requested_after = self.ledger.newest_acknowledged;
        }
        for (to, packet) in out.sends {
            self.send(from, to, packet, delay);
        }
    }

    fn send(&mut self, from: Node, to: Node, packet: Packet, delay: u64) {
        let arrivals = self
            .network
            .delivery_delays(self.now, from, to, &packet, &mut self.rng);
        self.counts.messages += 1;
        self.counts.lost += u64::from(arrivals[0].is_none());
        if let (Node::Replica(from), Node::Replica(to), Packet::Raft { is_snapshot, .. }) =
            (from, to, &packet)
        {
            if *is_snapshot {
                self.counts.snapshots_sent += 1;
                let arrived = arrivals[0].is_some();
                let time = self.now + delay + arrivals[0].unwrap_or(50) + 5;
                self.at(time, Event::SnapshotFinished { from, to, arrived });
            } else if arrivals[0].is_none() && self.rng.per_mille(500) {
                self.at(self.now + delay + 5, Event::Unreachable { from, to });
                if self.rng.per_mille(50) {
                    self.counts.false_exit_reports += 1;
                    self.at(self.now + delay + 6, Event::Gone { from, to });
                }
            }
        }
        if let Some(after) = arrivals[1] {
            let packet = packet.clone();
            self.at(self.now + delay + after, Event::Arrive { from, to, packet });
        }
        if let Some(after) = arrivals[0] {
            self.at(self.now + delay + after, Event::Arrive { from, to, packet });
        }
    }
}
