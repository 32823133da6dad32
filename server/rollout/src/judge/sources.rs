//! The instances and the callers that the failures of a canary come from.

use crate::analysis::window::Window;
use crate::sample::Failures;
use crate::step::MINUTE;

/// An instance is faulty if it has so many failures. Five failures can be enough for a rollback.
const FAULTY_FAILURES_MIN: u64 = 4;

/// It must also have more than this many times the failures of any other instance.
const FAULTY_FACTOR: u64 = 3;

/// The failures of one kind in the last five minutes.
#[derive(Debug)]
pub(super) struct Sources {
    instances: Window,
    identities: Window,
    /// The number of ready instances.
    ready: u32,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            instances: Window::new(5 * MINUTE),
            identities: Window::new(5 * MINUTE),
            ready: 0,
        }
    }
}

impl Sources {
    /// Adds an interval, and excuses the faulty instance in it.
    ///
    /// The analysis counts three failures a minute of any instance. With few calls, these alone
    /// would roll back a healthy release that has one dead machine. The failures of an excused
    /// instance still keep the step from passing.
    pub(super) fn add(&mut self, failures: &mut Failures, ready: u32) {
        self.instances.push(failures.by_instance.clone());
        self.identities.push(failures.by_identity.clone());
        self.ready = ready;
        failures.excused = self.faulty_instance().map(str::to_owned);
    }

    /// The instance that has nearly all failures, if the canary has other instances.
    pub(super) fn faulty_instance(&self) -> Option<&str> {
        let ranked = self.instances.ranked();
        let (worst, failed) = *ranked.first()?;
        let next = ranked.get(1).map_or(0, |(_, failed)| *failed);
        let is_faulty =
            failed >= FAULTY_FAILURES_MIN && failed > next.saturating_mul(FAULTY_FACTOR);
        (is_faulty && self.ready > 1).then_some(worst)
    }

    /// Sentences about the sources, each after a period. Empty if none is known.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        let (failing, ready) = (self.instances.ranked().len(), self.ready as usize);
        if (1..=ready).contains(&failing) {
            text += &format!(". This happened on {failing} of {ready} instances");
        }
        if let Some((identity, _)) = self.identities.ranked().first() {
            text += &format!(". The caller that reported most is {identity}");
        }
        text
    }
}
