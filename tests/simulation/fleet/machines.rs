//! Colocated instances of a release, which register together in one batch request.

use trimtab_registry::instance::BatchInstance;
use trimtab_registry::revision::Revision;

use super::{Instance, Lifecycle, REGISTER_TIMEOUT};
use crate::rng::SimRng;
use crate::world::World;

/// Placeholder request ID for an instance that is waiting on another instance's batch.
const BATCHED_CALL_ID: u64 = 0;

/// The additional instances in a batch registration, with their fleet indexes.
pub(super) type Batch = Vec<(usize, BatchInstance)>;

impl Instance {
    /// Creates another instance of the same release on this machine, with the same TTL and
    /// capacity.
    pub(crate) fn colocated(&self, number: usize, replicas: u64, rng: &mut SimRng) -> Self {
        let names = (self.service.as_ref(), self.group.as_ref());
        Self {
            machine: self.machine,
            ttl: self.ttl,
            capacity: self.capacity,
            ..Self::new(number, names, replicas, rng)
        }
    }

    /// Returns whether the instance will register when it next wakes.
    fn will_register(&self, now: u64) -> bool {
        let waits = self.waits.is_some_and(|(_, deadline)| deadline > now);
        matches!(self.life, Lifecycle::NotStarted | Lifecycle::Alive)
            && self.lease.is_none()
            && !waits
    }

    /// Handles the result of a batch that included this instance. `lease` is `None` if it failed.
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
    /// If an instance is about to register, adds its machine's other unregistered instances to the
    /// batch.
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

    /// Passes a batch registration's result to the other instances in the batch.
    pub(crate) fn notify_batch(&mut self, number: usize) {
        let batch = std::mem::take(&mut self.fleet[number].batch);
        let lease = self.fleet[number].lease.as_ref().map(|key| key.lease);
        self.counts.batch_registrations += u64::from(lease.is_some() && !batch.is_empty());
        for (other, _) in batch {
            self.fleet[other].on_batch_response(self.now, lease);
        }
    }
}
