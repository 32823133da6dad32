//! Leaves out the first few failures of an instance, because a start is not the release.
//!
//! An instance starts when it gets its first call in a rollout, when it is ready again, and when it
//! has had no call for some minutes. Its connections to other services are often not open then.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_registry::instance::Instance;

use crate::interval::Sample;
use crate::statistics::tally::PARTS_MAX;
use crate::step::LONG_WINDOW;

/// An instance may fail so many of its first calls.
const FAILURES: u64 = 3;
const FIRST_CALLS: u64 = 20;

/// The same for all instances of a release, in the whole rollout.
const FAILURES_MAX: u64 = 30;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ColdStarts {
    /// The failures that were left out.
    #[prost(uint64, tag = "1")]
    pub(crate) failures: u64,
    #[prost(btree_map = "string, message", tag = "2")]
    instances: BTreeMap<String, Start>,
}

#[derive(Clone, PartialEq, Message)]
struct Start {
    #[prost(uint64, tag = "1")]
    calls: u64,
    #[prost(uint64, tag = "2")]
    failures: u64,
    /// The intervals since its last call.
    #[prost(uint32, tag = "3")]
    idle: u32,
}

impl ColdStarts {
    /// Adds an interval, and removes the failures of cold starts from it.
    pub(crate) fn remove_failures(&mut self, sample: &mut Sample, ready: &[&Instance]) {
        self.instances.retain(|id, start| {
            start.idle += 1;
            start.idle <= LONG_WINDOW && ready.iter().any(|ready| ready.id().as_str() == id)
        });
        for (id, load) in sample
            .instances
            .iter_mut()
            .filter(|(_, load)| load.calls > 0)
        {
            if !self.instances.contains_key(id.as_str()) && self.instances.len() < PARTS_MAX {
                self.instances.insert(id.to_string(), Start::default());
            }
            let Some(start) = self.instances.get_mut(id.as_str()) else {
                continue;
            };
            start.idle = 0;
            if start.calls >= FIRST_CALLS {
                continue;
            }
            let allowed = FAILURES.saturating_sub(start.failures);
            let allowed = allowed.min(FAILURES_MAX.saturating_sub(self.failures));
            let failures = load.errors.min(allowed);
            start.calls += load.calls;
            start.failures += failures;
            self.failures += failures;
            sample.has_cold_failures |= failures > 0;
            for load in [load, &mut sample.load] {
                load.calls = load.calls.saturating_sub(failures);
                load.errors = load.errors.saturating_sub(failures);
            }
        }
    }
}
