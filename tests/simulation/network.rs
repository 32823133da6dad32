//! The network: which messages arrive, how late, how often, and in what order.

use std::collections::BTreeMap;

use crate::packet::{Node, Packet};
use crate::rng::SimRng;

/// The longest delay of a normal packet, in milliseconds.
const DELAY_MAX: u64 = 8;
/// The longest delay of a late packet, in milliseconds.
const LATE_MAX: u64 = 900;

/// The current faults of the network.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The number of lost packets per thousand. The next two fields have the same unit.
    pub(crate) lost: u64,
    pub(crate) late: u64,
    pub(crate) duplicated: u64,
    /// Links on which no message arrives, by sender and receiver, and the end of each fault.
    partitions: BTreeMap<(Node, Node), u64>,
}

impl Network {
    /// Drops all packets from one node to another until this time.
    pub(crate) fn partition(&mut self, from: Node, to: Node, until: u64) {
        self.partitions.insert((from, to), until);
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        *self = Self::default();
    }

    /// The time until which packets from one node to another are dropped. `None` if they are not.
    pub(crate) fn partitioned_until(&self, now: u64, from: Node, to: Node) -> Option<u64> {
        if self.partitions.is_empty() {
            return None;
        }
        let until = self.partitions.get(&(from, to)).copied();
        until.filter(|until| *until > now)
    }

    /// The delays after which the copies of a packet arrive. `None`: no such copy arrives.
    pub(crate) fn delivery_delays(
        &self,
        now: u64,
        from: Node,
        to: Node,
        packet: &Packet,
        rng: &mut SimRng,
    ) -> [Option<u64>; 2] {
        if self.partitioned_until(now, from, to).is_some() || rng.per_mille(self.lost) {
            return [None; 2];
        }
        let mut delay = || {
            let stuck = rng.per_mille(self.late);
            rng.between(1, if stuck { LATE_MAX } else { DELAY_MAX })
        };
        let first = delay();
        // Real connections deliver no packet twice. Raft tolerates duplicates all the same, except
        // of proposals.
        let may_duplicate = matches!(
            packet,
            Packet::Raft {
                is_proposal: false,
                ..
            }
        );
        let second = may_duplicate.then(&mut delay);
        let is_duplicated = may_duplicate && rng.per_mille(self.duplicated);
        [Some(first), second.filter(|_| is_duplicated)]
    }
}
