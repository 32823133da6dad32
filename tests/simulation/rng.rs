//! The simulation's only source of randomness. A seed produces the same sequence on every platform.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt as _, SeedableRng as _};
use trimtab_registry::replica::ReplicaId;

/// A seeded, portable random number generator.
#[derive(Debug)]
pub(crate) struct SimRng(Xoshiro256PlusPlus);

impl SimRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.random_range(low..=high)
    }

    /// Returns `true` with the given probability, in parts per thousand.
    pub(crate) fn per_mille(&mut self, probability: u64) -> bool {
        self.between(0, 999) < probability
    }

    /// Returns an index in `0..count`. `count` must be nonzero.
    pub(crate) fn index(&mut self, count: usize) -> usize {
        self.between(0, count as u64 - 1) as usize
    }

    /// Returns a replica ID in `1..=count`.
    pub(crate) fn replica(&mut self, count: u64) -> ReplicaId {
        ReplicaId(self.between(1, count))
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.random()
    }

    /// Returns the underlying generator, for passing to production code.
    pub(crate) fn generator(&mut self) -> &mut impl Rng {
        &mut self.0
    }
}
