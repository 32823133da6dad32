//! Rolling updates under load, which replace instances one at a time and use a new group for each
//! version.

use crate::faults::ROLLING;
use crate::fleet::{Instance, Lifecycle};
use crate::world::{Event, SERVICES, World};

/// Minimum and maximum delay between steps.
const STEP_MS: (u64, u64) = (50, 400);

/// State for back-to-back rolling updates of one service.
#[derive(Debug, Default)]
pub(crate) struct Rolling {
    /// Index into [`SERVICES`].
    service: usize,
    version: u64,
    /// The `(old, new)` instances being swapped. The old one deregisters once the new one is ready.
    pair: Option<(usize, usize)>,
}

impl World {
    pub(crate) fn start_rolling_updates(&mut self) {
        if self.has_kind(ROLLING) && !self.has_rollouts {
            self.rolling.service = self.rng.index(SERVICES.len());
            self.at(self.now, Event::Roll);
        }
    }

    /// Replaces the next instance, once the last replacement is READY.
    pub(crate) fn roll(&mut self) {
        if self.healed {
            return;
        }
        let next = self.now + self.rng.between(STEP_MS.0, STEP_MS.1);
        self.at(next, Event::Roll);
        if let Some((old, new)) = self.rolling.pair {
            let is_ready = self.fleet[new].is_ready();
            if !is_ready && self.fleet[new].life != Lifecycle::Gone {
                return;
            }
            self.rolling.pair = None;
            if is_ready && self.fleet[old].life == Lifecycle::Alive {
                self.fleet[old].life = Lifecycle::Leaving;
                self.counts.rolled += 1;
            }
        }
        let service = SERVICES[self.rolling.service];
        let version = format!("r{}", self.rolling.version);
        let is_old = |instance: &Instance| {
            let (of, group) = instance.release();
            instance.life == Lifecycle::Alive && of.as_str() == service && group.as_str() != version
        };
        let Some(old) = self.fleet.iter().position(is_old) else {
            self.rolling.version += 1;
            return;
        };
        let (number, replicas) = (self.fleet.len(), self.replicas());
        let names = (service, version.as_str());
        let new = Instance::new(number, names, replicas, &mut self.rng);
        self.at(self.now, Event::Actor(new.node()));
        self.fleet.push(new);
        self.rolling.pair = Some((old, number));
    }
}
