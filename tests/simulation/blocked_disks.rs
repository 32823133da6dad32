//! Stalls a replica's disk and checks that its callers are told to move to another replica.

use trimtab_registry::replica::ReplicaId;

use crate::host::Host;
use crate::machines::machine_index;
use crate::packet::Node;
use crate::world::World;

/// How long a stalled replica may keep its callers (5 seconds).
const LEAVE_WITHIN_TICKS: u64 = 100;

impl World {
    /// Stalls the disk of `replica` or, half the time, of the leader.
    pub(crate) fn block_disk(&mut self, replica: ReplicaId) {
        let leader = self.current_leader().filter(|_| self.rng.per_mille(500));
        let machine = &mut self.machines[machine_index(leader.unwrap_or(replica))];
        machine.blocked_until = self.now + self.rng.between(500, 15_000);
        machine.host.iter_mut().for_each(Host::block);
        self.counts.blocked_disks += 1;
    }

    /// Checks that a stalled replica sheds its callers, and ends the stall when due. Runs on every
    /// tick.
    pub(crate) fn check_serving(&mut self, replica: ReplicaId) -> Result<(), String> {
        let leader = self.leader_of_others(replica);
        let machine = &mut self.machines[machine_index(replica)];
        let Some(host) = &mut machine.host else {
            return Ok(());
        };
        host.now = self.now;
        host.check_serving(leader);
        let is_wrong = host.is_blocked() && leader.is_some() && host.keeps_callers();
        machine.ticks_with_callers = if is_wrong {
            machine.ticks_with_callers + 1
        } else {
            0
        };
        if machine.ticks_with_callers > LEAVE_WITHIN_TICKS {
            return Err(format!(
                "replica {replica} kept its callers despite a blocked disk"
            ));
        }
        if host.is_blocked() && machine.blocked_until <= self.now {
            return self.with_host(replica, Host::unblock);
        }
        Ok(())
    }

    /// Returns the leader, other than `replica`, that a reachable, up-to-date peer would report.
    fn leader_of_others(&self, replica: ReplicaId) -> Option<ReplicaId> {
        let reaches = |from, to| {
            let (from, to) = (Node::Replica(from), Node::Replica(to));
            self.network.partitioned_until(self.now, from, to).is_none()
        };
        self.machines
            .iter()
            .filter(|other| other.id != replica && other.paused_until <= self.now)
            .filter(|other| reaches(replica, other.id) && reaches(other.id, replica))
            .filter_map(|other| other.host.as_ref()?.leader_if_current())
            .find(|leader| *leader != replica)
    }
}
