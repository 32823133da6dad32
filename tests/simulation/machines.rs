//! The machines of the replicas. Their processes start, pause, crash and restart.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::name::ServiceName;
use trimtab_server::raft::error::FatalError;

use crate::chance::Chance;
use crate::disk::Disk;
use crate::host::{Host, Kept, StartParams};
use crate::packet::{Answer, Flow, Node, Packet, Reply};
use crate::planted::Planted;
use crate::world::{DRIFT_MAX, Event, World};

/// The time between two checks of leases in milliseconds, as in production.
const CHECK_LEASES_EVERY: u64 = 100;
/// The length of a Raft tick in milliseconds, as in production.
const TICK: u64 = 50;
/// The maximum number of ticks that run after a pause, as in production.
const TICKS_AT_ONCE: u64 = 2;

/// The machine of a replica, whether or not its process runs.
pub(crate) struct ReplicaMachine {
    pub(crate) id: u64,
    pub(crate) disk: Disk,
    /// The id by which the other replicas know the disk.
    pub(crate) disk_id: u64,
    /// Whether the replica is a founder and still has its first disk.
    founds: bool,
    pub(crate) life: u64,
    pub(crate) host: Option<Host>,
    pub(crate) paused_until: u64,
    pub(crate) inbox: Vec<Event>,
    /// The speed of its clock, in parts per thousand. 1,000 is exact.
    rate: u64,
    leases_checked_at: u64,
    /// The disk may fail until this time.
    pub(crate) bad_until: u64,
    pub(crate) is_halted: bool,
    /// Whether one of the next writes will fail, as if the process was killed in it.
    pub(crate) doomed: bool,
    pub(crate) slow_until: u64,
    pub(crate) blocked_until: u64,
    /// The consecutive ticks in which its callers should have used another replica.
    pub(crate) ticks_with_callers: u64,
    syncs: u64,
    /// The state after the last successful round. It was synced, and the messages of that round
    /// relied on it.
    synced: Kept,
    /// The revisions of the newest views when its process started. The process must not serve older
    /// ones.
    pub(crate) newest_at_start: BTreeMap<ServiceName, u64>,
    /// Whether the machine has no process, and starts none until an operator acts.
    pub(crate) is_out: bool,
}

impl ReplicaMachine {
    pub(crate) fn new(id: u64, chance: &mut Chance) -> Self {
        Self {
            id,
            disk: Disk::default(),
            disk_id: 10 + id,
            founds: true,
            life: 0,
            host: None,
            paused_until: 0,
            inbox: Vec::new(),
            rate: chance.between(1_000 - DRIFT_MAX, 1_000 + DRIFT_MAX),
            leases_checked_at: 0,
            bad_until: 0,
            is_halted: false,
            doomed: false,
            slow_until: 0,
            blocked_until: 0,
            ticks_with_callers: 0,
            syncs: 0,
            synced: Kept::default(),
            newest_at_start: BTreeMap::new(),
            is_out: false,
        }
    }

    /// Replaces the disk by an empty one. All data on the old disk is lost.
    pub(crate) fn change_disk(&mut self, disk_id: u64) {
        self.disk = Disk::default();
        self.disk_id = disk_id;
        self.founds = false;
        self.synced = Kept::default();
        self.syncs = 0;
        self.doomed = false;
        self.is_out = false;
    }
}

impl World {
    pub(crate) fn tick(&mut self, replica: u64, life: u64) -> Result<(), String> {
        let machine = &self.machines[replica as usize - 1];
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

    /// Ends a process that was told to stop, when it has nothing left to do.
    fn end_if_stopped(&mut self, replica: u64) {
        let machine = &mut self.machines[replica as usize - 1];
        let has_stopped =
            (machine.host.as_ref()).is_some_and(|host| host.stopping && host.has_stopped());
        if !has_stopped {
            return;
        }
        // Close the storage before the power is cut. A crash does it the other way round.
        machine.host = None;
        machine.life += 1;
        machine.inbox.clear();
        cut_power(&machine.disk, &mut self.chance);
        self.counts.stops += 1;
        self.flip_a_bit(replica);
        self.end_streams_of(replica);
        let wait = if self.healed {
            10
        } else {
            self.chance.between(20, 3_000)
        };
        self.at(self.now + wait, Event::Restart { replica });
    }

    fn end_streams_of(&mut self, replica: u64) {
        for stream in self.streams_of(replica) {
            self.end_dies(stream, true);
        }
    }

    pub(crate) fn check_leases(&mut self, replica: u64, life: u64) -> Result<(), String> {
        let now = self.now;
        let machine = &mut self.machines[replica as usize - 1];
        if machine.life != life {
            return Ok(());
        }
        let elapsed = Duration::from_micros((now - machine.leases_checked_at) * machine.rate);
        machine.leases_checked_at = now;
        self.at(
            now + CHECK_LEASES_EVERY,
            Event::CheckLeases { replica, life },
        );
        self.with_host(replica, |host| host.check_leases(elapsed))
    }

    pub(crate) fn resume(&mut self, replica: u64) -> Result<(), String> {
        let machine = &mut self.machines[replica as usize - 1];
        if machine.paused_until > self.now {
            return Ok(());
        }
        let mut waiting = std::mem::take(&mut machine.inbox);
        // Timers that were due during the pause run before or after the messages that arrived.
        let mut ticks = 0;
        let timers_first = self.chance.per_mille(500);
        waiting.sort_by_key(|event| {
            let is_timer = matches!(event, Event::Tick { .. } | Event::CheckLeases { .. });
            is_timer != timers_first
        });
        for event in waiting {
            if matches!(event, Event::Tick { .. }) {
                ticks += 1;
                if ticks > TICKS_AT_ONCE {
                    continue;
                }
            }
            self.happen(event)?;
        }
        Ok(())
    }

    pub(crate) fn restart(&mut self, replica: u64) -> Result<(), String> {
        let now = self.now;
        let machine = &mut self.machines[replica as usize - 1];
        if machine.host.is_some() || machine.is_out {
            return Ok(());
        }
        let is_bad = machine.bad_until > now;
        if !is_bad {
            machine.disk.repair();
        }
        machine.life += 1;
        machine.paused_until = 0;
        machine.inbox.clear();
        let params = StartParams {
            id: replica,
            life: machine.life,
            disk: &machine.disk,
            disk_id: machine.disk_id,
            founds: machine.founds,
        };
        match Host::start(&self.setup, params, now) {
            Ok(mut host) => {
                let life = machine.life;
                let found = host.kept();
                if machine.synced.is_missing_in(&found) && self.setup.planted.is_none() {
                    return self.came_back_short(replica, found);
                }
                machine.host = Some(host);
                machine.newest_at_start = self.ledger.newest_revisions();
                machine.leases_checked_at = now;
                self.drop_packets_to(replica);
                self.at(now + 1, Event::Tick { replica, life });
                self.at(
                    now + CHECK_LEASES_EVERY,
                    Event::CheckLeases { replica, life },
                );
                self.with_host(replica, Host::resume)
            }
            Err(_) if is_bad => {
                cut_power(&machine.disk, &mut self.chance);
                self.at(now + 500, Event::Restart { replica });
                Ok(())
            }
            Err(_) if self.flipped == Some(replica) => {
                self.put_out(replica);
                Ok(())
            }
            Err(reason) if reason.contains("was removed") && self.is_removed(replica) => {
                self.take_out_of_service(replica);
                Ok(())
            }
            Err(reason) => Err(format!("replica {replica} cannot start: {reason}")),
        }
    }

    /// Runs `work` on a replica, and processes the results.
    pub(crate) fn with_host(
        &mut self,
        replica: u64,
        work: impl FnOnce(&mut Host) -> Result<(), FatalError>,
    ) -> Result<(), String> {
        let at = replica as usize - 1;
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
        let leads = host.leads().then(|| host.replica().term());
        let contradicted_by = host.replica().contradicted_by();
        self.machines[at].host = Some(host);
        // A planted bug must be found by its effects, and not by this alarm.
        if let (Some(leader), None) = (contradicted_by, self.setup.planted) {
            return Err(format!(
                "replica {replica} reports that replica {leader} contradicts its log"
            ));
        }
        if let Some(term) = leads {
            self.ledger.leads(term, replica)?;
        }
        for (keys, command) in done.proposed_expiries {
            self.heard
                .expiry_proposed(self.now, &keys, command, &self.ledger);
        }
        for decided in done.moves {
            self.move_decided(replica, decided);
        }
        self.ledger.now = self.now;
        for round in done.rounds {
            let applied = self.ledger.applied(round, &self.heard);
            applied.map_err(|reason| format!("replica {replica}: {reason}"))?;
        }
        for (_, packet) in &done.out.sends {
            if let Packet::Answer(Answer {
                reply: Reply::Decided { index, result },
                ..
            }) = packet
            {
                self.ledger.acknowledged(*index, result)?;
            }
        }
        let delay = self.slow_sync(at);
        self.dispatch(Node::Replica(replica), done.out, delay);
        for (stream, said) in done.flows {
            let host = self.machines[at].host.as_ref();
            if !host.is_some_and(|host| host.has_stream(stream)) {
                self.streams[stream as usize].ended.get_or_insert(self.now);
            }
            let flow = said.map_or(Flow::Ended, Flow::Answer);
            self.flow(stream, false, flow, delay);
        }
        let Err(error) = worked else {
            let machine = &mut self.machines[at];
            if let Some(host) = machine.host.as_mut() {
                let was_halted = std::mem::replace(&mut machine.is_halted, host.is_halted);
                self.counts.disk_errors += u64::from(host.is_halted && !was_halted);
                if !host.is_halted {
                    machine.synced = host.kept();
                }
            }
            if took_term {
                self.after_a_vote(replica, voted_for);
            }
            return Ok(());
        };
        let machine = &mut self.machines[at];
        let is_storage = matches!(error, FatalError::Storage(_));
        if is_storage && machine.doomed {
            self.crash(replica);
            return Ok(());
        }
        if self.flipped == Some(replica) {
            self.put_out(replica);
            return Ok(());
        }
        let is_removed = matches!(error, FatalError::Removed { .. });
        // A planted bug must be found by its effects, and not by this error.
        let is_planted = self.setup.planted == Some(Planted::DisksUnchecked)
            && matches!(error, FatalError::LostEntries { .. });
        if (is_removed || is_planted) && self.is_removed(replica) {
            self.counts.members_gone += 1;
            self.take_out_of_service(replica);
            return Ok(());
        }
        Err(format!("replica {replica} stopped: {error}"))
    }

    /// Simulates a slow disk. Messages that waited for the sync are sent late, and the replica is
    /// paused until then.
    fn slow_sync(&mut self, at: usize) -> u64 {
        let machine = &mut self.machines[at];
        let syncs = machine.disk.syncs();
        let has_synced = std::mem::replace(&mut machine.syncs, syncs) != syncs;
        if !has_synced || machine.slow_until <= self.now {
            return 0;
        }
        let delay = self.chance.between(5, 250);
        self.pause(at as u64 + 1, delay);
        delay
    }

    /// Pauses a process. Messages to it wait.
    pub(crate) fn pause(&mut self, replica: u64, length: u64) {
        let until = self.now + length;
        let machine = &mut self.machines[replica as usize - 1];
        machine.paused_until = machine.paused_until.max(until);
        self.at(until, Event::Resume { replica });
        if length > 3_000 {
            for stream in self.streams_of(replica) {
                self.ping_later(stream);
            }
        }
    }

    /// A replica that lost synced entries. After a flipped bit this is allowed and counted:
    /// docs/internals/guarantees.md names this limit under "What is not guaranteed".
    fn came_back_short(&mut self, replica: u64, found: Kept) -> Result<(), String> {
        if self.flipped == Some(replica) {
            self.counts.shortened += 1;
            self.put_out(replica);
            return Ok(());
        }
        let had = self.machines[replica as usize - 1].synced;
        Err(format!(
            "replica {replica} had {had:?}, came back with {found:?}"
        ))
    }

    /// A replica found its data damaged. It stays stopped until an operator acts.
    fn put_out(&mut self, replica: u64) {
        self.counts.refusals += 1;
        self.take_out_of_service(replica);
    }

    /// Stops a process for good.
    pub(crate) fn take_out_of_service(&mut self, replica: u64) {
        let machine = &mut self.machines[replica as usize - 1];
        machine.host = None;
        machine.is_out = true;
        machine.life += 1;
        machine.inbox.clear();
        self.end_streams_of(replica);
    }

    /// Kills a process. Data that its disk had not synced may be lost.
    pub(crate) fn crash(&mut self, replica: u64) {
        let wait = if self.healed {
            10
        } else {
            self.chance.between(20, 4_000)
        };
        self.crash_for(replica, wait);
    }

    /// Tells other replicas that a process has ended, as its machine does when they connect. Some
    /// are not told, and some are told late, when a new process may already run.
    fn tell_of_the_end(&mut self, replica: u64) {
        for other in (1..=self.replicas()).filter(|id| *id != replica) {
            let (here, there) = (Node::Replica(other), Node::Replica(replica));
            let is_cut = self.network.cut_until(self.now, there, here).is_some();
            if !is_cut && self.chance.per_mille(800) {
                let late = self.chance.per_mille(100);
                let wait = self.chance.between(1, if late { 200 } else { 20 });
                let (from, to) = (other, replica);
                self.at(self.now + wait, Event::Gone { from, to });
            }
        }
    }

    /// Kills a process, and restarts it after `wait` milliseconds.
    pub(crate) fn crash_for(&mut self, replica: u64, wait: u64) {
        let machine = &mut self.machines[replica as usize - 1];
        cut_power(&machine.disk, &mut self.chance);
        if machine.doomed {
            machine.doomed = false;
            machine.disk.repair();
        }
        machine.host = None;
        machine.life += 1;
        machine.inbox.clear();
        machine.paused_until = 0;
        self.counts.crashes += 1;
        self.flip_a_bit(replica);
        self.end_streams_of(replica);
        self.tell_of_the_end(replica);
        self.at(self.now + wait, Event::Restart { replica });
    }
}

/// Simulates a power failure. The disk keeps all, some or none of the writes that were not synced,
/// in any order.
fn cut_power(disk: &Disk, chance: &mut Chance) {
    let kept = [0, 1_000, 200, 900][chance.index(4)];
    disk.crash(|| chance.per_mille(kept));
}
