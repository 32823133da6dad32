//! Machines with several instances of a release. One call registers all of them that are not
//! registered.

use trimtab_registry::instance::BatchInstance;
use trimtab_registry::revision::Revision;

use super::{Instance, Life, REGISTER_TIMEOUT};
use crate::chance::Chance;
use crate::world::World;

/// The call number of an instance that waits for the call of another one.
const OF_ANOTHER: u64 = 0;

/// The other instances that the call of an instance registers.
pub(super) type Company = Vec<(usize, BatchInstance)>;

impl Instance {
    /// Creates another instance on the same machine. Only its id, its port and its state differ.
    pub(crate) fn beside(&self, number: usize, replicas: u64, chance: &mut Chance) -> Self {
        let names = (self.service.as_ref(), self.group.as_ref());
        Self {
            machine: self.machine,
            ttl: self.ttl,
            capacity: self.capacity,
            ..Self::new(number, names, replicas, chance)
        }
    }

    /// Whether it will register at its next wake-up.
    fn is_to_register(&self, now: u64) -> bool {
        let waits = self.waits.is_some_and(|(_, deadline)| deadline > now);
        matches!(self.life, Life::Unborn | Life::Alive) && self.lease.is_none() && !waits
    }

    /// Handles the answer to the call of another instance, perhaps with a lease.
    fn told_with(&mut self, now: u64, lease: Option<Revision>) {
        if self.waits.is_some_and(|(call, _)| call == OF_ANOTHER) {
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
    pub(crate) fn gather_company(&mut self, number: usize) {
        let (now, machine) = (self.now, self.fleet[number].machine);
        if !self.fleet[number].is_to_register(now) {
            return;
        }
        let mut company = Company::new();
        for other in self
            .fleet
            .iter_mut()
            .filter(|instance| instance.machine == machine)
        {
            if other.number != number && other.is_to_register(now) {
                other.life = Life::Alive;
                other.waits = Some((OF_ANOTHER, now + REGISTER_TIMEOUT));
                company.push((other.number, other.spec().into()));
            }
        }
        self.fleet[number].company = company;
    }

    /// Tells the other instances the answer to the call that registers them.
    pub(crate) fn tell_company(&mut self, number: usize) {
        let company = std::mem::take(&mut self.fleet[number].company);
        let lease = self.fleet[number].lease.as_ref().map(|key| key.lease);
        self.counts.together += u64::from(lease.is_some() && !company.is_empty());
        for (other, _) in company {
            self.fleet[other].told_with(self.now, lease);
        }
    }
}
