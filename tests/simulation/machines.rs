//! Replica machines, whose disks persist while their processes start, pause, crash and restart.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::error::FatalError;

use crate::disk::Disk;
use crate::host::{DurableState, Host, StartParams};
use crate::packet::{Node, Packet, Reply, Response, StreamMessage};
use crate::planted::PlantedBug;
use crate::rng::SimRng;
use crate::world::{DRIFT_MAX, Event, World};

/// Lease check interval in milliseconds, matching production.
const LEASE_CHECK_INTERVAL: u64 = 100;
/// Raft tick interval in milliseconds, matching production.
const TICK: u64 = 50;
/// Maximum number of missed ticks to run after a pause, matching production.
const CATCH_UP_TICKS_MAX: u64 = 2;

/// A replica's machine, which exists even while its process is down.
pub(crate) struct ReplicaMachine {
    pub(crate) id: ReplicaId,
    pub(crate) disk: Disk,
    /// Identifies the disk to other replicas.
    pub(crate) disk_id: u64,
    /// Whether the replica is an initial member that still has its original disk.
    is_initial_member: bool,
    pub(crate) life: u64,
    pub(crate) host: Option<Host>,
    pub(crate) paused_until: u64,
    pub(crate) inbox: Vec<Event>,
    /// The last Raft messages that arrived, with their senders.
    pub(crate) recent_packets: VecDeque<(Node, Packet)>,
    /// Clock speed in parts per thousand, where 1,000 means no drift.
    rate: u64,
    leases_checked_at: u64,
    /// The disk may fail until this time.
    pub(crate) bad_until: u64,
    pub(crate) is_halted: bool,
    /// Whether the process is set to crash during an upcoming write.
    pub(crate) crashes_during_write: bool,
    pub(crate) slow_until: u64,
    pub(crate) blocked_until: u64,
    /// Consecutive ticks for which the replica has kept callers that it should have shed.
    pub(crate) ticks_with_callers: u64,
    syncs: u64,
    /// The durable state after the last successful round, which that round's messages relied on.
    synced: DurableState,
    /// Each service's latest revision when the process started. It must never serve an older view.
    pub(crate) newest_at_start: BTreeMap<ServiceName, u64>,
    /// Whether the replica stays down until the operator intervenes.
    pub(crate) is_out_of_service: bool,
}

impl ReplicaMachine {
    pub(crate) fn new(id: ReplicaId, rng: &mut SimRng) -> Self {
        Self {
            id,
            disk: Disk::default(),
            disk_id: 10 + id.0,
            is_initial_member: true,
            life: 0,
            host: None,
            paused_until: 0,
            inbox: Vec::new(),
            recent_packets: VecDeque::new(),
            rate: rng.between(1_000 - DRIFT_MAX, 1_000 + DRIFT_MAX),
            leases_checked_at: 0,
            bad_until: 0,
            is_halted: false,
            crashes_during_write: false,
            slow_until: 0,
            blocked_until: 0,
            ticks_with_callers: 0,
            syncs: 0,
            synced: DurableState::default(),
            newest_at_start: BTreeMap::new(),
            is_out_of_service: false,
        }
    }

    /// Swaps in an empty disk, discarding all data.
    pub(crate) fn change_disk(&mut self, disk_id: u64) {
        self.disk = Disk::default();
        self.disk_id = disk_id;
        self.is_initial_member = false;
        self.synced = DurableState::default();
        self.syncs = 0;
        self.crashes_during_write = false;
        self.is_out_of_service = false;
    }
}

impl World {
    pub(crate) fn tick(&mut self, replica: ReplicaId, life: u64) -> Result<(), String> {
        let machine = &self.machines[machine_index(replica)];
        if machine.life != life {
            return Ok(());
        }
        let next = self.now + TICK * 1_000 / machine.rate;
        self.at(next, Event::Tick { replica, life });
        self.check_serving(replica)?;
        self.with_host(replica, Host::tick)?;
        self.end_if_stopped(replica);
        Ok(())
    }

    /// Terminates a process once its graceful shutdown completes, and schedules a restart.
    fn end_if_stopped(&mut self, replica: ReplicaId) {
        let machine = &mut self.machines[machine_index(replica)];
        let has_stopped =
            (machine.host.as_ref()).is_some_and(|host| host.stopping && host.has_stopped());
        if !has_stopped {
            return;
        }
        // Unlike in a crash, storage is closed before the power is cut.
        machine.host = None;
        machine.life += 1;
        machine.inbox.clear();
        cut_power(&machine.disk, &mut self.rng);
        self.counts.stops += 1;
        self.corrupt_disk(replica);
        self.end_streams_of(replica);
        let wait = if self.healed {
            10
        } else {
            self.rng.between(20, 3_000)
        };
        self.at(self.now + wait, Event::Restart { replica });
    }

    fn end_streams_of(&mut self, replica: ReplicaId) {
        for stream in self.streams_of(replica) {
            self.on_peer_exit(stream, true);
        }
    }

    pub(crate) fn check_leases(&mut self, replica: ReplicaId, life: u64) -> Result<(), String> {
        let now = self.now;
        let machine = &mut self.machines[machine_index(replica)];
        if machine.life != life {
            return Ok(());
        }
        let elapsed = Duration::from_micros((now - machine.leases_checked_at) * machine.rate);
        machine.leases_checked_at = now;
        self.at(
            now + LEASE_CHECK_INTERVAL,
            Event::CheckLeases { replica, life },
        );
        self.with_host(replica, |host| host.check_leases(elapsed))
    }

    pub(crate) fn resume(&mut self, replica: ReplicaId) -> Result<(), String> {
        let machine = &mut self.machines[machine_index(replica)];
        if machine.paused_until > self.now {
            return Ok(());
        }
        let mut waiting = std::mem::take(&mut machine.inbox);
        // Randomize whether overdue timers fire before or after the queued messages.
        let mut ticks = 0;
        let timers_first = self.rng.per_mille(500);
        waiting.sort_by_key(|event| {
            let is_timer = matches!(event, Event::Tick { .. } | Event::CheckLeases { .. });
            is_timer != timers_first
        });
        self.reorder_inbox(replica, &mut waiting);
        for event in waiting {
            if matches!(event, Event::Tick { .. }) {
                ticks += 1;
                if ticks > CATCH_UP_TICKS_MAX {
                    continue;
                }
            }
            self.handle_event(event)?;
        }
        Ok(())
    }

    pub(crate) fn restart(&mut self, replica: ReplicaId) -> Result<(), String> {
        let now = self.now;
        let machine = &mut self.machines[machine_index(replica)];
        if machine.host.is_some() || machine.is_out_of_service {
            return Ok(());
        }
        let is_bad = machine.bad_until > now;
        if !is_bad {
            machine.disk.heal();
        }
        machine.life += 1;
        machine.paused_until = 0;
        machine.inbox.clear();
        let params = StartParams {
            id: replica,
            life: machine.life,
            disk: &machine.disk,
            disk_id: machine.disk_id,
            is_initial_member: machine.is_initial_member,
        };
        match Host::start(&self.setup, params, now) {
            Ok(mut host) => {
                let life = machine.life;
                let found = host.durable_state();
                if machine.synced.is_missing_in(&found) && self.setup.planted.is_none() {
                    return self.on_lost_entries(replica, found);
                }
                machine.host = Some(host);
                machine.newest_at_start = self.ledger.newest_revisions();
                machine.leases_checked_at = now;
                self.drop_packets_to(replica);
                self.at(now + 1, Event::Tick { replica, life });
                self.at(
                    now + LEASE_CHECK_INTERVAL,
                    Event::CheckLeases { replica, life },
                );
                self.with_host(replica, Host::resume)
            }
            Err(_) if is_bad => {
                cut_power(&machine.disk, &mut self.rng);
                self.at(now + 500, Event::Restart { replica });
                Ok(())
            }
            Err(_) if self.flipped == Some(replica) => {
                self.on_corruption(replica);
                Ok(())
            }
            Err(reason) if reason.contains("was removed") && self.is_removed(replica) => {
                self.take_out_of_service(replica);
                Ok(())
            }
            Err(reason) => Err(format!("replica {replica} failed to start: {reason}")),
        }
    }

    /// Runs `work` on a replica, and processes the results.
    pub(crate) fn with_host(
        &mut self,
        replica: ReplicaId,
        work: impl FnOnce(&mut Host) -> Result<(), FatalError>,
    ) -> Result<(), String> {
        let at = machine_index(replica);
        let Some(mut host) = self.machines[at].host.take() else {
            return Ok(());
        };
        let term = host.replica().term();
        host.now = self.now;
        let worked = work(&mut host);
        let took_term = host.replica().term() > term;
        let done = std::mem::take(&mut host.done);
        self.counts.terms = self.counts.terms.max(host.replica().term());
        let voted_for = done.voted_for;
        let leader_term = host.is_leader().then(|| host.replica().term());
        let contradicted_by = host.replica().contradicted_by();
        self.machines[at].host = Some(host);
        // Ignore this alarm for planted bugs, which the simulation's own checks must catch.
        if let (Some(leader), None) = (contradicted_by, self.setup.planted) {
            return Err(format!(
                "replica {replica} reports that replica {leader} contradicts its log"
            ));
        }
        if let Some(term) = leader_term {
            self.ledger.record_leader(term, replica)?;
        }
        for (keys, command) in done.proposed_expiries {
            self.keepalives
                .expiry_proposed(self.now, &keys, command, &self.ledger);
        }
        for decided in done.moves {
            self.move_decided(replica, decided);
        }
        self.ledger.now = self.now;
        for round in done.rounds {
            let applied = self.ledger.applied(round, &self.keepalives);
            applied.map_err(|reason| format!("replica {replica}: {reason}"))?;
        }
        for (_, packet) in &done.out.sends {
            if let Packet::Response(Response {
                reply: Reply::Decided { index, result },
                ..
            }) = packet
            {
                self.ledger.acknowledged(*index, result)?;
            }
        }
        let delay = self.slow_sync(at);
        self.dispatch(Node::Replica(replica), done.out, delay);
        for (stream, message) in done.flows {
            let host = self.machines[at].host.as_ref();
            if !host.is_some_and(|host| host.has_stream(stream)) {
                self.streams[stream as usize].ended.get_or_insert(self.now);
            }
            let flow = message.map_or(StreamMessage::Ended, StreamMessage::Response);
            self.flow(stream, false, flow, delay);
        }
        let Err(error) = worked else {
            let machine = &mut self.machines[at];
            if let Some(host) = machine.host.as_mut() {
                let was_halted = std::mem::replace(&mut machine.is_halted, host.is_halted);
                self.counts.disk_errors += u64::from(host.is_halted && !was_halted);
                if !host.is_halted {
                    machine.synced = host.durable_state();
                }
            }
            if took_term {
                self.after_vote(replica, voted_for);
            }
            return Ok(());
        };
        let machine = &mut self.machines[at];
        let is_storage = matches!(error, FatalError::Storage(_));
        if is_storage && machine.crashes_during_write {
            self.crash(replica);
            return Ok(());
        }
        if self.flipped == Some(replica) {
            self.on_corruption(replica);
            return Ok(());
        }
        let is_removed = matches!(error, FatalError::Removed { .. });
        // Tolerate this error for the planted bug, which the simulation's own checks must catch.
        let is_planted = self.setup.planted == Some(PlantedBug::DisksUnchecked)
            && matches!(error, FatalError::LostEntries { .. });
        if (is_removed || is_planted) && self.is_removed(replica) {
            self.counts.members_gone += 1;
            self.take_out_of_service(replica);
            return Ok(());
        }
        Err(format!("replica {replica} stopped: {error}"))
    }

    /// Pauses a replica that has just synced to a slow disk, and returns the delay for its outgoing
    /// messages.
    fn slow_sync(&mut self, at: usize) -> u64 {
        let machine = &mut self.machines[at];
        let syncs = machine.disk.syncs();
        let has_synced = std::mem::replace(&mut machine.syncs, syncs) != syncs;
        if !has_synced || machine.slow_until <= self.now {
            return 0;
        }
        let delay = self.rng.between(5, 250);
        self.pause(ReplicaId(at as u64 + 1), delay);
        delay
    }

    /// Pauses a process for `length` milliseconds, queuing its incoming messages.
    pub(crate) fn pause(&mut self, replica: ReplicaId, length: u64) {
        let until = self.now + length;
        let machine = &mut self.machines[machine_index(replica)];
        machine.paused_until = machine.paused_until.max(until);
        self.at(until, Event::Resume { replica });
        if length > 3_000 {
            for stream in self.streams_of(replica) {
                self.schedule_ping(stream);
            }
        }
    }

    /// Handles a replica that lost synced entries, which is only tolerated after a bit flip.
    ///
    /// See "What is not guaranteed" in docs/internals/guarantees.md.
    fn on_lost_entries(&mut self, replica: ReplicaId, found: DurableState) -> Result<(), String> {
        if self.flipped == Some(replica) {
            self.counts.truncated_logs += 1;
            self.on_corruption(replica);
            return Ok(());
        }
        let had = self.machines[machine_index(replica)].synced;
        Err(format!(
            "replica {replica} synced {had:?} but restarted with {found:?}"
        ))
    }

    /// Takes a replica with corrupt data out of service.
    fn on_corruption(&mut self, replica: ReplicaId) {
        self.counts.corruption_exits += 1;
        self.take_out_of_service(replica);
    }

    /// Stops a process without scheduling a restart.
    pub(crate) fn take_out_of_service(&mut self, replica: ReplicaId) {
        let machine = &mut self.machines[machine_index(replica)];
        machine.host = None;
        machine.is_out_of_service = true;
        machine.life += 1;
        machine.inbox.clear();
        self.end_streams_of(replica);
    }

    /// Kills a process, possibly losing unsynced data, and restarts it after a random delay.
    pub(crate) fn crash(&mut self, replica: ReplicaId) {
        let wait = if self.healed {
            10
        } else {
            self.rng.between(20, 4_000)
        };
        self.crash_for(replica, wait);
    }

    /// Notifies peers that a replica has exited, as a refused connection would.
    ///
    /// Some notifications are dropped, and others may arrive after the replica has restarted.
    fn notify_peers_of_exit(&mut self, replica: ReplicaId) {
        for other in self.replica_ids().filter(|id| *id != replica) {
            let (here, there) = (Node::Replica(other), Node::Replica(replica));
            let is_partitioned = self
                .network
                .partitioned_until(self.now, there, here)
                .is_some();
            if !is_partitioned && self.rng.per_mille(800) {
                let late = self.rng.per_mille(100);
                let wait = self.rng.between(1, if late { 200 } else { 20 });
                let (from, to) = (other, replica);
                self.at(self.now + wait, Event::Gone { from, to });
            }
        }
    }

    /// Kills a process, and restarts it after `wait` milliseconds.
    pub(crate) fn crash_for(&mut self, replica: ReplicaId, wait: u64) {
        let machine = &mut self.machines[machine_index(replica)];
        cut_power(&machine.disk, &mut self.rng);
        if machine.crashes_during_write {
            machine.crashes_during_write = false;
            machine.disk.heal();
        }
        machine.host = None;
        machine.life += 1;
        machine.inbox.clear();
        machine.paused_until = 0;
        self.counts.crashes += 1;
        self.corrupt_disk(replica);
        self.end_streams_of(replica);
        self.notify_peers_of_exit(replica);
        self.at(self.now + wait, Event::Restart { replica });
    }
}

/// Simulates a power failure, after which an arbitrary subset of unsynced writes survives.
fn cut_power(disk: &Disk, rng: &mut SimRng) {
    let kept = [0, 1_000, 200, 900][rng.index(4)];
    disk.crash(|| rng.per_mille(kept));
}

/// Returns a replica's index in [`World::machines`].
pub(crate) fn machine_index(replica: ReplicaId) -> usize {
    replica.0 as usize - 1
}
