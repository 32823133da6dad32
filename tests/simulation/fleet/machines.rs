//! Machines with several instances of a release. One call registers all of them that are not
//! registered.

use trimtab_registry::instance::BatchInstance;
use trimtab_registry::revision::Revision;

use super::{Instance, Lifecycle, REGISTER_TIMEOUT};
use crate::rng::SimRng;
use crate::world::World;

/// The call number of an instance that waits for the call of another one.
const BATCHED_CALL_ID: u64 = 0;

/// The other instances that the call of an instance registers.
pub(super) type Batch = Vec<(usize, BatchInstance)>;

impl Instance {
    /// Creates another instance on the same machine. Only its id, its port and its state differ.
    pub(crate) fn colocated(&self, number: usize, replicas: u64, rng: &mut SimRng) -> Self {
        let names = (self.service.as_ref(), self.group.as_ref());
        Self {
            machine: self.machine,
            ttl: self.ttl,
            capacity: self.capacity,
            ..Self::new(number, names, replicas, rng)
        }
    }

    /// Whether it will register at its next wake-up.
    fn will_register(&self, now: u64) -> bool {
        let waits = self.waits.is_some_and(|(_, deadline)| deadline > now);
        matches!(self.life, Lifecycle::NotStarted | Lifecycle::Alive)
            && self.lease.is_none()
            && !waits
    }

    /// Handles the answer to the call of another instance, perhaps with a lease.
    fn on_batch_response(&mut self, now: u64, lease: Option<Revision>) {
        if self.waits.is_some_and(|(call, _)| call == BATCHED_CALL_ID) {
            self.waits = None;
            if let Some(lease) = lease {
                self.registered(now, lease);
            }
        }
    }
}

impl World {
    /// If an instance will register now, its call also registers the others on its machine that are
    /// not registered.
    pub(crate) fn build_batch(&mut self, number: usize) {
        let (now, machine) = (self.now, self.fleet[number].machine);
        if !self.fleet[number].will_register(now) {
            return;
        }
        let mut batch = Batch::new();
        for other in self
            .fleet
            .iter_mut()
            .filter(|instance| instance.machine == machine)
        {
            if other.number != number && other.will_register(now) {
                other.life = Lifecycle::Alive;
                other.waits = Some((BATCHED_CALL_ID, now + REGISTER_TIMEOUT));
                batch.push((other.number, other.spec().into()));
            }
        }
        self.fleet[number].batch = batch;
    }

    /// Tells the other instances the answer to the call that registers them.
    pub(crate) fn notify_batch(&mut self, number: usize) {
        let batch = std::mem::take(&mut self.fleet[number].batch);
        let lease = self.fleet[number].lease.as_ref().map(|key| key.lease);
        self.counts.together += u64::from(lease.is_some() && !batch.is_empty());
        for (other, _) in batch {
            self.fleet[other].on_batch_response(self.now, lease);
        }
    }
}
