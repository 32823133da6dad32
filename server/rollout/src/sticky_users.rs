//! Leaves one set of sticky users out of the counts of a release, if it has far more faults than
//! any other set. The calls of one user are not independent, and a visitor can cause faults.
//!
//! The successful calls of that set are left out too. So they prove nothing for the release.

use trimtab_load::load::Load;
use trimtab_load::rate::{Fault, Rate};
use trimtab_load::window::RateWindow;

use crate::sample::Sample;
use crate::step::LONG_WINDOW;

/// A set stands out with so many faults, if that is more than so many times those of the next.
const FAULTS_MIN: u64 = 3;
const FACTOR: u64 = 3;

/// The recent faults of each set of one release, in the order of [`Fault::ALL`].
#[derive(Debug)]
pub(crate) struct StickyUsers([RateWindow<u8>; 3]);

impl Default for StickyUsers {
    fn default() -> Self {
        Self(Fault::ALL.map(|_| RateWindow::new(LONG_WINDOW)))
    }
}

impl StickyUsers {
    /// Adds an interval, and changes its counts. Its table and its latencies stay whole. Returns
    /// the sets that are left out.
    pub(crate) fn leave_out(&mut self, sample: &mut Sample<'_>) -> Vec<u8> {
        let mut sets = Vec::new();
        for (window, fault) in self.0.iter_mut().zip(Fault::ALL) {
            let faults = sample.table.by_set(fault.outcome()).map(|sums| Rate {
                calls: 0,
                faults: sums.calls,
            });
            window.push((0..).zip(faults).collect());
            let mut ranked =
                Vec::from_iter(window.sums().iter().map(|(set, rate)| (rate.faults, *set)));
            ranked.sort_unstable();
            if let Some((faults, set)) = ranked.pop()
                && faults >= FAULTS_MIN
                && ranked
                    .last()
                    .is_none_or(|(next, _)| faults > next.saturating_mul(FACTOR))
                && !sets.contains(&set)
            {
                sets.push(set);
                remove(sample, set);
            }
        }
        sets
    }
}

/// Callers do not report the sets of each instance. So all instances lose the same part.
fn remove(sample: &mut Sample<'_>, set: u8) {
    let rows = sample.table.rows().filter(|row| row.set == Some(set));
    let mut of_set = rows
        .map(|row| Load::of_status(row.status, row.sums.calls))
        .fold(Load::default(), Load::merge);
    of_set.sticky_calls = of_set.calls;
    let counters: [fn(&mut Load) -> &mut u64; 5] = [
        |load| &mut load.calls,
        |load| &mut load.sticky_calls,
        |load| &mut load.errors,
        |load| &mut load.client_errors,
        |load| &mut load.redirects,
    ];
    for counter in counters {
        let before = *counter(&mut sample.load);
        let after = before.saturating_sub(*counter(&mut of_set));
        *counter(&mut sample.load) = after;
        for count in sample.instances.iter_mut().map(|(_, load)| counter(load)) {
            *count = (*count as f64 * after as f64 / before as f64).round() as u64;
        }
    }
}
