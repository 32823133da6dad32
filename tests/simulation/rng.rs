//! All randomness of a run: one generator with one seed. It gives the same numbers on every
//! machine.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt as _, SeedableRng as _};
use trimtab_registry::replica::ReplicaId;

/// The random number generator of a run.
#[derive(Debug)]
pub(crate) struct SimRng(Xoshiro256PlusPlus);

impl SimRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// A number from `low` to `high`, inclusive.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.random_range(low..=high)
    }

    /// True with this probability, in parts per thousand.
    pub(crate) fn per_mille(&mut self, probability: u64) -> bool {
        self.between(0, 999) < probability
    }

    /// An index below `count`, which is not 0.
    pub(crate) fn index(&mut self, count: usize) -> usize {
        self.between(0, count as u64 - 1) as usize
    }

    /// One of the replicas 1 to `count`.
    pub(crate) fn replica(&mut self, count: u64) -> ReplicaId {
        ReplicaId(self.between(1, count))
    }

    /// Any number.
    pub(crate) fn number(&mut self) -> u64 {
        self.0.random()
    }

    /// The generator itself, for code that needs one.
    pub(crate) fn generator(&mut self) -> &mut impl Rng {
        &mut self.0
    }
}
