//! Fault injection. The seed determines which kinds of fault are enabled in a run.

use trimtab_registry::replica::ReplicaId;

use crate::disk::Disk;
use crate::fleet::{Degradation, Instance, Lifecycle, ZONES};
use crate::host::campaign_now;
use crate::machines::machine_index;
use crate::packet::{Node, Outbox};
use crate::rng::SimRng;
use crate::world::{Event, GROUPS, SERVICES, World};

/// Number of fault kinds that `World::fault` draws from. Every kind, including the higher-numbered
/// ones below, is enabled by its bit in `World::kinds`.
const KINDS: u64 = 15;
/// A replica crashes, with a bias toward the leader.
pub(crate) const CRASHES: u64 = 4;
/// A replica's disk syncs slowly.
pub(crate) const SLOW_DISKS: u64 = 7;
/// A replica freezes for up to 15 seconds.
pub(crate) const PAUSES: u64 = 8;
/// Instances return errors or respond slowly.
const DEGRADATIONS: u64 = 15;
/// A replica crashes right after entering a new term, possibly having just voted.
const CRASHES_AFTER_VOTE: u64 = 16;
/// A bit flips on a replica's disk. Only one replica's disk is corrupt at a time.
const BIT_FLIPS: u64 = 17;
/// A replica votes, crashes and restarts, then receives a second vote request in the same term.
const RIVALS: u64 = 18;
/// Replicas are added, promoted, replaced and removed (`operator.rs`).
pub(crate) const MEMBERS: u64 = 19;
/// Replicas lose their disks and are replaced. Requires `MEMBERS`.
pub(crate) const LOST_DISKS: u64 = 20;
/// The instances of one service are replaced by rolling updates (`rolling.rs`).
pub(crate) const ROLLING: u64 = 21;
/// Turns `SLOW_DISKS` faults into complete stalls of up to 15 seconds (`blocked_disks.rs`).
pub(crate) const BLOCKED_DISKS: u64 = 22;
/// Replicas batch, reorder and replay their inputs while reads are checked (`reordering.rs`).
pub(crate) const REORDERING: u64 = 23;

impl World {
    /// Injects a random fault and schedules the next one.
    pub(crate) fn fault(&mut self) -> Result<(), String> {
        if self.healed {
            return Ok(());
        }
        let mut next = self.now + self.rng.between(50, 1_200);
        // Leave occasional gaps, since a rollout needs a stable leader for 12 seconds to step back.
        if self.ledger.rollouts.has_incidents && self.rng.per_mille(150) {
            next += 14_000;
        }
        self.at(next, Event::Fault);
        // Inject these more often than other faults, since only consecutive failures have any
        // effect.
        if self.kinds & (1 << DEGRADATIONS) != 0 && self.rng.per_mille(250) {
            self.degrade_instances();
        }
        let kind = self.rng.between(0, KINDS - 1);
        if self.kinds & (1 << kind) == 0 {
            return Ok(());
        }
        let replica = self.rng.replica(self.replicas());
        match kind {
            0 => self.degrade_network(),
            1 => self.isolate(replica, true),
            2 => self.isolate(replica, false),
            3 => self.partition_pair(),
            CRASHES => self.crash_if_up(replica),
            5 => self.crash_during_write(replica),
            6 => self.break_disk(replica),
            SLOW_DISKS if self.kinds & (1 << BLOCKED_DISKS) != 0 => self.block_disk(replica),
            SLOW_DISKS => self.slow_disk(replica),
            PAUSES => self.pause_replica(replica),
            9 => return self.stop_gracefully(replica),
            10 => self.terminate_instance(),
            11 => self.crash_all(),
            12 => self.restart_caller(),
            13 => self.partition_caller(),
            _ => self.partition_zone(replica),
        }
        Ok(())
    }

    fn degrade_network(&mut self) {
        self.network.lost = self.rng.between(0, 150);
        self.network.late = self.rng.between(0, 150);
        self.network.duplicated = self.rng.between(0, 150);
    }

    /// Partitions a replica from all its peers, in one or both directions.
    fn isolate(&mut self, replica: ReplicaId, both: bool) {
        let until = self.now + self.rng.between(200, 6_000);
        let outward = self.rng.per_mille(500);
        for other in self.replica_ids() {
            let (here, there) = (Node::Replica(replica), Node::Replica(other));
            if both || outward {
                self.network.partition(here, there, until);
            }
            if both || !outward {
                self.network.partition(there, here, until);
            }
        }
        self.counts.partitions += 1;
    }

    /// Partitions a replica from one other replica, instance or caller.
    fn partition_pair(&mut self) {
        let replica = Node::Replica(self.rng.replica(self.replicas()));
        let other = match self.rng.between(0, 3) {
            0 | 1 => Node::Replica(self.rng.replica(self.replicas())),
            2 => Node::Instance(self.rng.index(self.fleet.len())),
            _ => Node::Caller(self.rng.index(self.callers.len())),
        };
        let until = self.now + self.rng.between(200, 8_000);
        self.network.partition(replica, other, until);
        if self.rng.per_mille(700) {
            self.network.partition(other, replica, until);
        }
        if let Node::Caller(caller) = other
            && let Some(stream) = self.callers[caller].stream
        {
            self.schedule_ping(stream);
        }
        self.counts.partitions += 1;
    }

    /// Makes a replica, usually the leader, transfer leadership or shut down gracefully.
    fn stop_gracefully(&mut self, replica: ReplicaId) -> Result<(), String> {
        let leader = (self.current_leader()).filter(|_| self.rng.per_mille(600));
        let replica = leader.unwrap_or(replica);
        let host = self.machines[machine_index(replica)].host.as_ref();
        self.counts.transfers += u64::from(host.is_some_and(|host| host.is_leader()));
        if host.is_none_or(|host| host.stopping) {
            return Ok(());
        }
        if self.rng.per_mille(500) {
            return self.with_host(replica, crate::host::Host::hand_over);
        }
        self.with_host(replica, crate::host::Host::stop)
    }

    /// Restarts a random caller with empty state, 40% of the time.
    fn restart_caller(&mut self) {
        if self.rng.per_mille(400) {
            let caller = self.rng.index(self.callers.len());
            self.start_caller(caller);
        }
    }

    /// Partitions a caller from some or all instances.
    fn partition_caller(&mut self) {
        let caller = self.rng.index(self.callers.len());
        let probability = [100, 500, 1_000][self.rng.index(3)];
        let until = self.now + self.rng.between(200, 8_000);
        for instance in 0..self.fleet.len() {
            if self.rng.per_mille(probability) {
                self.partition_from_instance(caller, instance, until);
            }
        }
        self.counts.partitions += 1;
    }

    pub(crate) fn crash_if_up(&mut self, replica: ReplicaId) {
        // Favor the leader, whose crash is the most disruptive.
        let leader = self.current_leader().filter(|_| self.rng.per_mille(500));
        let replica = leader.unwrap_or(replica);
        if self.machines[machine_index(replica)].host.is_some() {
            self.crash(replica);
        }
    }

    /// Arranges for the replica to crash partway through an upcoming write.
    fn crash_during_write(&mut self, replica: ReplicaId) {
        let operations = self.rng.between(0, 25);
        let machine = &mut self.machines[machine_index(replica)];
        if machine.host.is_some() && machine.bad_until <= self.now {
            machine.crashes_during_write = true;
            machine.disk.lose_power_after(operations);
        }
    }

    fn break_disk(&mut self, replica: ReplicaId) {
        let until = self.now + self.rng.between(300, 4_000);
        let operations = self.rng.between(0, 25);
        let is_full = self.rng.per_mille(400);
        let machine = &mut self.machines[machine_index(replica)];
        if machine.crashes_during_write {
            return;
        }
        machine.bad_until = until;
        if is_full {
            machine.disk.set_free_space(0)
        } else {
            machine.disk.fail_after(operations)
        }
        self.at(until, Event::Repaired { replica });
    }

    fn slow_disk(&mut self, replica: ReplicaId) {
        let until = self.now + self.rng.between(500, 6_000);
        self.machines[machine_index(replica)].slow_until = until;
    }

    fn pause_replica(&mut self, replica: ReplicaId) {
        let longest = [800, 3_000, 15_000][self.rng.index(3)];
        let length = self.rng.between(100, longest);
        self.pause(replica, length);
        self.counts.pauses += 1;
    }

    fn terminate_instance(&mut self) {
        let number = self.rng.index(self.fleet.len());
        let instance = &mut self.fleet[number];
        if instance.life != Lifecycle::Alive {
            return;
        }
        if self.rng.per_mille(300) {
            instance.life = Lifecycle::Leaving;
            return;
        }
        let mut out = Outbox::default();
        instance.die(&mut out);
        let node = instance.node();
        self.dispatch_now(node, out);
        self.detect_instance_exit(number);
        self.reuse_address(number);
    }

    /// Randomly reassigns a dead instance's address to a new instance of the other service.
    fn reuse_address(&mut self, dead: usize) {
        let port = self.fleet[dead].port;
        let was_reused = self
            .fleet
            .iter()
            .filter(|instance| instance.port == port)
            .count()
            > 1;
        if was_reused || self.rng.per_mille(300) {
            return;
        }
        let service = if self.fleet[dead].service.as_str() == SERVICES[0] {
            SERVICES[1]
        } else {
            SERVICES[0]
        };
        let (number, replicas) = (self.fleet.len(), self.replicas());
        let names = (service, GROUPS[self.rng.index(GROUPS.len())]);
        let mut instance = Instance::new(number, names, replicas, &mut self.rng);
        instance.port = port;
        let starts_at = self.now + self.rng.between(1, 3_000);
        self.add_instance(starts_at, instance);
        self.counts.reused += 1;
    }

    fn crash_all(&mut self) {
        if self.rng.per_mille(700) {
            return;
        }
        for replica in self.replica_ids() {
            if self.machines[machine_index(replica)].host.is_some() {
                self.crash(replica);
            }
        }
    }

    /// Partitions a zone's instances from one or all replicas, often for longer than their TTL.
    ///
    /// The instances keep running and re-register once the partition heals.
    fn partition_zone(&mut self, replica: ReplicaId) {
        let zone = ZONES[self.rng.index(ZONES.len())];
        let until = self.now + self.rng.between(1_000, 12_000);
        let replicas = if self.rng.per_mille(500) {
            1..=self.replicas()
        } else {
            replica.0..=replica.0
        };
        for instance in self.fleet.iter().filter(|instance| instance.zone() == zone) {
            for replica in replicas.clone().map(ReplicaId) {
                let (here, there) = (instance.node(), Node::Replica(replica));
                self.network.partition(here, there, until);
                self.network.partition(there, here, until);
            }
        }
        self.counts.zone_partitions += 1;
    }

    /// Injects errors or latency into one instance or a whole release.
    ///
    /// The instances remain reachable, and the effect may outlast the fault phase.
    fn degrade_instances(&mut self) {
        let first = self.rng.index(self.fleet.len());
        let all = self.rng.per_mille(150);
        let is_slow = self.rng.per_mille(300);
        let degradation = Degradation {
            until: self.now + self.rng.between(1_000, 15_000),
            failing: [0, 300, 700, 1_000][if is_slow { 0 } else { 1 + self.rng.index(3) }],
            slower: if is_slow { 1_500 } else { 0 },
        };
        let release = self.fleet[first].release();
        for number in 0..self.fleet.len() {
            if number == first || all && self.fleet[number].release() == release {
                self.fleet[number].degrade(degradation);
            }
        }
        self.counts.degradations += 1;
    }

    /// Randomly crashes a replica that has just entered a new term or, if it voted, starts a
    /// competing election in that term.
    pub(crate) fn after_vote(&mut self, replica: ReplicaId, voted_for: Option<ReplicaId>) {
        if self.healed {
            return;
        }
        let has_kind = |kind: u64| self.kinds & (1 << kind) != 0;
        if let Some(candidate) = voted_for.filter(|_| has_kind(RIVALS))
            && self.rng.per_mille(500)
        {
            return self.rival(replica, candidate);
        }
        if has_kind(CRASHES_AFTER_VOTE) && self.rng.per_mille(400) {
            let wait = self.rng.between(1, 15);
            self.crash_for(replica, wait);
        }
    }

    /// Tries to make `voter` vote twice in one term.
    ///
    /// The voter crashes and restarts immediately, while `candidate` is partitioned so that nobody
    /// learns it won. A third replica then campaigns for the same term, prompted by a forged
    /// `MsgTimeoutNow` from its last known leader.
    fn rival(&mut self, voter: ReplicaId, candidate: ReplicaId) {
        let others = self
            .replica_ids()
            .filter(|id| ![voter, candidate].contains(id));
        let others: Vec<ReplicaId> = others.collect();
        let until = self.now + self.rng.between(200, 700);
        for other in self.replica_ids().filter(|id| *id != candidate) {
            let (from, to) = (Node::Replica(candidate), Node::Replica(other));
            self.network.partition(from, to, until);
        }
        let wait = self.rng.between(1, 3);
        self.crash_for(voter, wait);
        if others.is_empty() {
            return;
        }
        let rival = others[self.rng.index(others.len())];
        let Some(host) = &self.machines[machine_index(rival)].host else {
            return;
        };
        let from = match host.leader_id() {
            ReplicaId::NONE => voter,
            leader => leader,
        };
        // A replica that is waiting to join has no term yet and can't be the rival.
        if from == rival || host.replica().term() == 0 {
            return;
        }
        self.counts.rivals += 1;
        let disk_of = |id: ReplicaId| self.machines[machine_index(id)].disk_id;
        let disks = (disk_of(from), disk_of(rival));
        let packet = campaign_now(from, rival, host.replica().term(), disks);
        let event = Event::Arrive {
            from: Node::Replica(from),
            to: Node::Replica(rival),
            packet,
        };
        self.at(self.now + wait + 1, event);
    }

    /// Randomly flips a bit on a stopped replica's disk.
    ///
    /// Raft only tolerates data loss on a minority, so only one replica's disk is corrupt at a
    /// time.
    pub(crate) fn corrupt_disk(&mut self, replica: ReplicaId) {
        // Skip runs with a planted bug, where corruption could be mistaken for detecting it.
        let is_wanted = self.setup.planted.is_none() && self.kinds & (1 << BIT_FLIPS) != 0;
        let happens = !self.healed && is_wanted;
        let may = self.flipped.is_none_or(|flipped| flipped == replica) && self.may_lose(replica);
        if happens && may && self.rng.per_mille(300) {
            self.flipped = Some(replica);
            self.counts.bit_flips += 1;
            let disk = &self.machines[machine_index(replica)].disk;
            flip_bit(disk, &mut self.rng);
        }
    }

    /// Ends the fault phase, healing the network and disks and restarting crashed replicas.
    pub(crate) fn heal(&mut self) {
        self.healed = true;
        self.network.heal();
        for replica in self.replica_ids() {
            let now = self.now;
            let machine = &mut self.machines[machine_index(replica)];
            machine.paused_until = machine.paused_until.min(now);
            machine.slow_until = 0;
            machine.blocked_until = 0;
            machine.bad_until = 0;
            machine.crashes_during_write = false;
            machine.disk.heal();
            self.at(now, Event::Resume { replica });
            self.at(now + 1, Event::Restart { replica });
        }
    }
}

/// Flips one bit in written data, skipping zeros and the log's unused space.
fn flip_bit(disk: &Disk, rng: &mut SimRng) {
    let mut files = disk.files();
    let bytes = files.values_mut().flatten();
    let mut written: Vec<&mut u8> = bytes.filter(|byte| ![0, 0xfe].contains(*byte)).collect();
    if !written.is_empty() {
        let place = rng.index(written.len());
        *written[place] ^= 1 << rng.between(0, 7);
        disk.replace(files);
    }
}
