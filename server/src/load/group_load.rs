//! The calls to one group in the last seconds, as callers reported them.

use std::time::Duration;

use trimtab_proto::latency::Latencies;

/// The time over which shares and error rates are measured.
pub const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// Length of one slot of the window.
const SLOT: Duration = Duration::from_secs(1);
const SLOTS: usize = (LOAD_WINDOW.as_secs() / SLOT.as_secs()) as usize;

/// Calls to one group, as callers reported them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Load {
    /// Calls ended within the window.
    pub calls: u64,
    /// The failed ones of these calls.
    pub errors: u64,
    /// Sum of their durations.
    pub latency_total: Duration,
    /// Histogram of the latencies, if callers report them.
    pub latencies: Latencies,
    /// Time since the last call; `None` without any.
    pub last_call_age: Option<Duration>,
}

impl Load {
    pub fn merge(mut self, other: Load) -> Load {
        self.latencies.add(&other.latencies);
        Load {
            latencies: self.latencies,
            calls: self.calls.saturating_add(other.calls),
            errors: self.errors.saturating_add(other.errors),
            latency_total: self.latency_total.saturating_add(other.latency_total),
            last_call_age: match (self.last_call_age, other.last_call_age) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            },
        }
    }
}

/// Calls within the last [`LOAD_WINDOW`], in slots of a second.
#[derive(Debug, Default)]
pub(crate) struct Window {
    slots: [Slot; SLOTS],
    last_call: Option<Duration>,
}

#[derive(Debug, Default)]
struct Slot {
    second: u64,
    calls: u64,
    errors: u64,
    latency_total: Duration,
    /// Boxed, as most slots are empty.
    latencies: Option<Box<Latencies>>,
}

impl Window {
    pub(crate) fn add(&mut self, now: Duration, load: Load) {
        if let Some(age) = load.last_call_age {
            let at = now.saturating_sub(age);
            self.last_call = Some(self.last_call.map_or(at, |known| known.max(at)));
        }
        let second = now.as_secs();
        let slot = &mut self.slots[second as usize % SLOTS];
        if slot.second != second {
            *slot = Slot {
                second,
                ..Slot::default()
            };
        }
        slot.calls = slot.calls.saturating_add(load.calls);
        slot.errors = slot.errors.saturating_add(load.errors.min(load.calls));
        slot.latency_total = slot.latency_total.saturating_add(load.latency_total);
        if load.latencies != Latencies::default() {
            slot.latencies.get_or_insert_default().add(&load.latencies);
        }
    }

    /// The slots of the last [`LOAD_WINDOW`].
    fn current(&self, now: Duration) -> impl Iterator<Item = &Slot> {
        let last = now.as_secs();
        let first = (last + 1).saturating_sub(SLOTS as u64);
        let slots = self.slots.iter();
        slots.filter(move |slot| (first..=last).contains(&slot.second))
    }

    /// The failed calls, as in [`Window::sum`].
    pub(crate) fn errors(&self, now: Duration) -> u64 {
        let errors = self.current(now).map(|slot| slot.errors);
        errors.fold(0, u64::saturating_add)
    }

    pub(crate) fn sum(&self, now: Duration) -> Load {
        let nothing = Load {
            last_call_age: self.last_call.map(|at| now.saturating_sub(at)),
            ..Load::default()
        };
        self.current(now).fold(nothing, |sum, slot| {
            sum.merge(Load {
                calls: slot.calls,
                errors: slot.errors,
                latency_total: slot.latency_total,
                latencies: slot.latencies.as_deref().copied().unwrap_or_default(),
                last_call_age: None,
            })
        })
    }
}
