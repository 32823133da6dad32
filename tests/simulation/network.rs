//! The simulated network: packet loss, delay, duplication, reordering and partitions.

use std::collections::BTreeMap;

use crate::packet::{Node, Packet};
use crate::rng::SimRng;

/// Maximum delay for a normal packet, in milliseconds.
const DELAY_MAX: u64 = 8;
/// Maximum delay for a late packet, in milliseconds.
const LATE_MAX: u64 = 900;

/// The active network faults.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Packets lost per thousand. `late` and `duplicated` use the same unit.
    pub(crate) lost: u64,
    pub(crate) late: u64,
    pub(crate) duplicated: u64,
    /// When each one-way partition heals, keyed by sender and receiver.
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

    /// Returns when the partition from `from` to `to` heals, or `None` if there isn't one.
    pub(crate) fn partitioned_until(&self, now: u64, from: Node, to: Node) -> Option<u64> {
        if self.partitions.is_empty() {
            return None;
        }
        let until = self.partitions.get(&(from, to)).copied();
        until.filter(|until| *until > now)
    }

    /// Returns the delays for a packet and its duplicate, with `None` for a copy that isn't
    /// delivered.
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
        let may_duplicate = packet.may_be_duplicated();
        let second = may_duplicate.then(&mut delay);
        let is_duplicated = may_duplicate && rng.per_mille(self.duplicated);
        [Some(first), second.filter(|_| is_duplicated)]
    }
}
