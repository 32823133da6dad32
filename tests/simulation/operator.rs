//! A simulated operator that changes the membership, transfers leadership and replaces replicas
//! that lose their disks.

use std::sync::Arc;

use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::conf_change::Change;
use trimtab_server::raft::membership::{Contact, Members};

use crate::faults::{LOST_DISKS, MEMBERS};
use crate::host::Host;
use crate::machines::ReplicaMachine;
use crate::machines::machine_index;
use crate::packet::{Call, Node, Packet, Reply, Request, Response};
use crate::world::{Event, World};

/// The number of spare machines, which have no replica at first.
const SPARES: u64 = 2;
const VOTERS_MAX: usize = 5;
/// Request timeout in milliseconds. Replicas drop requests that arrive after it.
const TIMEOUT: u64 = 1_500;
/// Once an attempt's outcome is unknown, the operator only accepts a rejection as final after more
/// than this many attempts.
const ATTEMPTS_MAX: u32 = 10;
/// Base ID for disks added during a run.
const DISK_ID_FIRST: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Operator {
    job: Option<Job>,
    requests: u64,
    disks: u64,
}

/// A membership change, which is retried until it succeeds or definitely fails.
#[derive(Debug)]
struct Job {
    change: Change,
    call: u64,
    deadline: u64,
    attempts: u32,
    /// Whether an attempt may still take effect.
    has_unknown_outcome: bool,
}

impl World {
    /// Returns whether a fault kind is enabled in this run.
    pub(crate) fn has_kind(&self, kind: u64) -> bool {
        self.kinds & (1 << kind) != 0
    }

    /// Starts the operator if membership changes are enabled, adding spare machines to every
    /// instance's and script's endpoints.
    pub(crate) fn start_operator(&mut self) {
        if !self.has_kind(MEMBERS) {
            return;
        }
        for _ in 0..SPARES {
            let id = ReplicaId(self.replicas() + 1);
            self.add_spare(id);
        }
        let replicas = self.replicas();
        for instance in &mut self.fleet {
            instance.replicas = replicas;
        }
        for script in &mut self.scripts {
            script.replicas = replicas;
        }
        self.at(self.now, Event::Operator);
    }

    /// Adds a machine on which nothing runs yet.
    fn add_spare(&mut self, id: ReplicaId) {
        let mut machine = ReplicaMachine::new(id, &mut self.rng);
        machine.is_out_of_service = true;
        self.machines.push(machine);
    }

    /// Starts a new change, or retries the current one if it has timed out.
    pub(crate) fn operate(&mut self) {
        let next = self.now + self.rng.between(100, 700);
        self.at(next, Event::Operator);
        let members = self.ledger.members();
        let Some(job) = &self.operator.job else {
            return self.choose(&members);
        };
        if job.deadline <= self.now {
            self.send_request();
        }
    }

    fn count(&mut self, change: &Change) {
        match change {
            Change::Add { .. } => self.counts.members_added += 1,
            Change::Promote { replacing, .. } => {
                self.counts.members_promoted += 1;
                self.counts.members_replaced += u64::from(replacing.is_some());
            }
            Change::Remove { .. } | Change::RemoveDisk { .. } => self.counts.members_removed += 1,
        }
    }

    fn choose(&mut self, members: &Members) {
        if members.is_joint() || members.membership.is_empty() {
            return;
        }
        self.stop_stale_joiners(members);
        let mut ids = members.membership.iter().map(|(id, _)| id);
        if let Some(broken) = ids.find(|id| self.is_gone(members, *id)) {
            let force = false;
            return self.start_change(Change::Remove { id: broken, force });
        }
        if self.healed {
            return;
        }
        match self.rng.between(0, 9) {
            0..=1 => self.add(members),
            2..=4 => self.promote(members),
            5 => self.remove(members),
            6 => self.transfer(members),
            7 => self.lose_disk(members),
            _ => {}
        }
    }

    /// Stops replicas that are waiting to join but were never added or have since been removed.
    fn stop_stale_joiners(&mut self, members: &Members) {
        let waits = |id: &ReplicaId| {
            let machine = &self.machines[machine_index(*id)];
            let host = machine.host.as_ref();
            host.is_some_and(|host| host.replica().membership().is_empty())
                && !members.membership.has(*id, machine.disk_id)
                && members.membership.get(*id).is_none()
        };
        let waiting: Vec<ReplicaId> = self.replica_ids().filter(waits).collect();
        for id in waiting {
            self.take_out_of_service(id);
        }
    }

    /// Starts a replica with an empty disk on an unused machine and adds it to the cluster.
    fn add(&mut self, members: &Members) {
        let idle = |id: &ReplicaId| members.membership.get(*id).is_none() && self.is_off(*id);
        let idle: Vec<ReplicaId> = self.replica_ids().filter(idle).collect();
        if idle.is_empty() {
            return;
        }
        let id = idle[self.rng.index(idle.len())];
        let disk_id = self.replace_disk(id);
        self.at(self.now + 1, Event::Restart { replica: id });
        let address = format!("127.0.0.{id}:1");
        let member = Contact { address, disk_id };
        self.start_change(Change::Add { id, member });
    }

    fn promote(&mut self, members: &Members) {
        let learners = &members.roles.learners;
        let voters: Vec<_> = members.voters().collect();
        if learners.is_empty() {
            return;
        }
        let id = ReplicaId(learners[self.rng.index(learners.len())]);
        let replaces = voters.len() >= VOTERS_MAX || self.rng.per_mille(500);
        let replaced = voters[self.rng.index(voters.len())];
        let replacing = replaces.then_some(replaced);
        let mut then = voters.clone();
        then.retain(|voter| Some(*voter) != replacing);
        then.push(id);
        if self.has_quorum_without(members, &then, None) {
            self.start_change(Change::Promote { id, replacing });
        }
    }

    fn remove(&mut self, members: &Members) {
        let all: Vec<ReplicaId> = members.membership.iter().map(|(id, _)| id).collect();
        let id = all[self.rng.index(all.len())];
        let mut then: Vec<_> = members.voters().collect();
        then.retain(|voter| *voter != id);
        if self.has_quorum_without(members, &then, None) {
            let force = false;
            self.start_change(Change::Remove { id, force });
        }
    }

    fn transfer(&mut self, members: &Members) {
        let voters: Vec<_> = members.voters().collect();
        let to = voters[self.rng.index(voters.len())];
        self.counts.transfers += 1;
        self.operator.requests += 1;
        self.call(Request::Transfer(to));
    }

    /// Restarts a member with an empty disk, bypassing the startup check that asks peers whether
    /// they already know it.
    fn lose_disk(&mut self, members: &Members) {
        let all: Vec<ReplicaId> = members.membership.iter().map(|(id, _)| id).collect();
        let id = all[self.rng.index(all.len())];
        let is_flipped = self.flipped.is_some_and(|flipped| flipped != id);
        if !self.has_kind(LOST_DISKS) || is_flipped || !self.may_lose(id) {
            return;
        }
        if !self.is_off(id) {
            self.crash(id);
        }
        self.replace_disk(id);
        self.counts.disks_lost += 1;
        let wait = self.rng.between(1, 500);
        self.at(self.now + wait, Event::Restart { replica: id });
    }

    fn replace_disk(&mut self, id: ReplicaId) -> u64 {
        self.operator.disks += 1;
        let disk_id = DISK_ID_FIRST + self.operator.disks;
        self.machines[machine_index(id)].change_disk(disk_id);
        self.flipped = self.flipped.filter(|flipped| *flipped != id);
        disk_id
    }

    fn is_off(&self, id: ReplicaId) -> bool {
        self.machines[machine_index(id)].host.is_none()
    }

    /// Returns whether a member is permanently gone: out of service or on a different disk.
    fn is_gone(&self, members: &Members, id: ReplicaId) -> bool {
        let machine = &self.machines[machine_index(id)];
        machine.is_out_of_service || !members.membership.has(id, machine.disk_id)
    }

    /// Returns whether the replica, with its current disk, has been removed or has yet to be added.
    pub(crate) fn is_removed(&self, id: ReplicaId) -> bool {
        let disk_id = self.machines[machine_index(id)].disk_id;
        !self.ledger.members().membership.has(id, disk_id)
    }

    /// Returns whether `voters` still has a quorum after excluding `lost`, permanently gone members
    /// and any replica with a corrupt disk.
    fn has_quorum_without(
        &self,
        members: &Members,
        voters: &[ReplicaId],
        lost: Option<ReplicaId>,
    ) -> bool {
        let is_lost = |id: &&ReplicaId| {
            let is_uncertain = [lost, self.flipped].contains(&Some(**id));
            is_uncertain || members.membership.get(**id).is_some() && self.is_gone(members, **id)
        };
        voters.iter().filter(is_lost).count() * 2 < voters.len()
    }

    /// Returns whether a replica can safely lose its data, which requires a quorum without it and
    /// no membership change in progress.
    pub(crate) fn may_lose(&self, id: ReplicaId) -> bool {
        let members = self.ledger.members();
        let voters: Vec<_> = members.voters().collect();
        self.operator.job.is_none()
            && !members.is_joint()
            && self.has_quorum_without(&members, &voters, Some(id))
    }

    fn start_change(&mut self, change: Change) {
        self.operator.job = Some(Job {
            change,
            call: 0,
            deadline: 0,
            attempts: 0,
            has_unknown_outcome: false,
        });
        self.send_request();
    }

    fn send_request(&mut self) {
        let until = self.now + TIMEOUT;
        self.operator.requests += 1;
        let Some(job) = &mut self.operator.job else {
            return;
        };
        // Assume that any previous attempt has taken effect or still could.
        job.has_unknown_outcome |= job.deadline > 0;
        job.attempts += 1;
        job.deadline = until;
        job.call = self.operator.requests;
        let change = job.change.clone();
        self.call(Request::Change { change, until });
    }

    fn call(&mut self, request: Request) {
        let id = self.operator.requests;
        let to = Node::Replica(self.rng.replica(self.replicas()));
        let path = vec![Node::Operator];
        let call = Packet::Call(Call { id, path, request });
        self.send_now(Node::Operator, to, call);
    }

    /// Handles a response to the operator, checking that an acknowledged change was applied.
    pub(crate) fn on_operator_response(&mut self, response: Response) -> Result<(), String> {
        let members = self.ledger.members();
        let now = self.now;
        let Some(job) = &mut self.operator.job else {
            return Ok(());
        };
        if job.call != response.id {
            return Ok(());
        }
        match response.reply {
            Reply::Changed(index) => {
                let is_there = index.is_none_or(|index| self.ledger.changed_members(index));
                if !is_there || !is_applied(&job.change, &members) {
                    let change = &job.change;
                    return Err(format!(
                        "{change:?} was acknowledged at {index:?} but not applied"
                    ));
                }
                let change = job.change.clone();
                self.operator.job = None;
                self.count(&change);
            }
            Reply::Rejected
                if !is_applied(&job.change, &members)
                    && (!job.has_unknown_outcome || job.attempts > ATTEMPTS_MAX) =>
            {
                self.operator.job = None;
            }
            Reply::Unknown => {
                job.has_unknown_outcome = true;
                job.deadline = now;
            }
            // Retry on the operator's next turn.
            _ => job.deadline = now,
        }
        Ok(())
    }

    /// Checks the membership at the end of a run.
    ///
    /// Every running replica must be a member with a matching disk ID. A removed replica must have
    /// shut down, unless it has no running peer to learn of its removal from.
    pub(crate) fn check_members(&self) -> Result<(), String> {
        let members = self.ledger.members();
        let known = &members.membership;
        for (id, member) in known.iter() {
            let disk_id = self.machines[machine_index(id)].disk_id;
            if member.disk_id != disk_id {
                return Err(format!(
                    "member {id} lost its disk and was not removed: {known:?}"
                ));
            }
        }
        for machine in self
            .machines
            .iter()
            .filter(|machine| !machine.is_out_of_service)
        {
            // Exempt replicas that know no running peer: they're either waiting to join or unable
            // to learn of their removal.
            let is_there = |id: &ReplicaId| self.machines[machine_index(*id)].host.is_some();
            let waits = |host: &Host| !host.others().iter().any(is_there);
            let waits = machine.host.as_ref().is_some_and(waits);
            if !waits && !known.has(machine.id, machine.disk_id) {
                return Err(format!(
                    "replica {} runs on disk {} and is not among {known:?}",
                    machine.id, machine.disk_id
                ));
            }
        }
        let voters = members.roles.voters.len();
        if members.is_joint() || voters > VOTERS_MAX {
            return Err(format!("invalid final roles: {:?}", members.roles));
        }
        let member_machines = self
            .machines
            .iter()
            .filter(|machine| known.has(machine.id, machine.disk_id));
        let hosts = member_machines.filter_map(|machine| machine.host.as_ref());
        let differs = |host: &&Host| {
            let knows = host.replica().members();
            !knows.membership.is_empty() && *knows != members
        };
        match hosts.clone().find(differs) {
            None => Ok(()),
            Some(host) => Err(format!(
                "replica {} at index {} has membership {:?}, expected {members:?}",
                host.id(),
                host.replica().applied(),
                host.replica().members()
            )),
        }
    }
}

/// Returns whether a change has been applied, even if the cluster is still in joint consensus.
fn is_applied(change: &Change, members: &Arc<Members>) -> bool {
    let known = &members.membership;
    match change {
        Change::Add { id, member } => known.has(*id, member.disk_id),
        Change::Promote { id, .. } => members.is_voter(*id),
        Change::Remove { id, .. } => known.get(*id).is_none(),
        Change::RemoveDisk { id, disk_id } => !known.has(*id, *disk_id),
    }
}
