//! The recent calls and faults of each instance of one release.

use trimtab_load::faulty_instances::{Suspected, suspected};
use trimtab_load::rate::{Fault, Rate};
use trimtab_load::window::{RateWindow, Window};
use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;

use crate::sample::Sample;

#[derive(Debug)]
pub(crate) struct InstanceFaults {
    calls: Window<u64>,
    pub(crate) rates: RateWindow<InstanceId>,
    /// The instances that may be faulty, the worst first.
    pub(crate) suspected: Vec<Suspected>,
}

impl InstanceFaults {
    /// Creates a window of so many intervals.
    pub(crate) fn new(length: u32) -> Self {
        Self {
            calls: Window::new(length),
            rates: RateWindow::new(length),
            suspected: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, fault: Fault, sample: &Sample<'_>, instances: &[&Instance]) {
        let rates = sample
            .instances
            .iter()
            .map(|(id, load)| (id.clone(), fault.rate(load)));
        self.rates.push(rates.collect());
        self.calls.push(sample.load.calls);
        self.suspected = suspected(self.rates.sums(), self.calls.iter().sum(), instances);
    }

    /// The faults among some calls to an instance that are no evidence against its release.
    pub(crate) fn excused(&self, id: &InstanceId, calls: Rate) -> u64 {
        let found = self.suspected.iter().find(|found| found.id == *id);
        found.map_or(0, |found| found.excess(calls))
    }
}
