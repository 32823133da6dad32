//! Leaves out the first few failures of an instance, because a start is not the release.
//!
//! An instance starts when it gets its first call in a rollout, and when it is ready again. Its
//! connections to other services are often not open then. Its first success ends the start.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_registry::instance::Instance;

use crate::interval::Sample;
use crate::statistics::tally::SEGMENTS_MAX;

/// An instance may fail so many of its first calls.
const FAILURES_PER_INSTANCE: u64 = 3;

/// The most failures that are left out for all instances of a release, in the whole rollout.
const FAILURES_MAX: u64 = 30;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ColdStarts {
    /// The failures that were left out.
    #[prost(uint64, tag = "1")]
    pub(crate) failures: u64,
    /// The calls since the last failure that was left out.
    #[prost(uint64, tag = "2")]
    pub(crate) later_requests: u64,
    /// How many more failures are left out for each instance that has had a call.
    #[prost(btree_map = "string, uint64", tag = "3")]
    allowances: BTreeMap<String, u64>,
}

impl ColdStarts {
    /// Adds an interval, and removes the failures of cold starts from it.
    pub(crate) fn remove_failures(&mut self, sample: &mut Sample, ready: &[&Instance]) {
        self.allowances
            .retain(|id, _| ready.iter().any(|ready| ready.id().as_str() == id));

        for (id, load) in &mut sample.instances {
            if !self.allowances.contains_key(id.as_str()) && self.allowances.len() < SEGMENTS_MAX {
                self.allowances
                    .insert(id.to_string(), FAILURES_PER_INSTANCE);
            }
            let Some(allowance) = self.allowances.get_mut(id.as_str()) else {
                continue;
            };

            let failures = load
                .errors
                .min(*allowance)
                .min(FAILURES_MAX.saturating_sub(self.failures));
            // The first success ends the start of an instance, so its later failures count.
            *allowance = if load.successes() > 0 {
                0
            } else {
                *allowance - failures
            };
            self.failures += failures;
            sample.cold_start_failures += failures;

            for load in [load, &mut sample.load] {
                load.requests = load.requests.saturating_sub(failures);
                load.errors = load.errors.saturating_sub(failures);
            }
        }

        self.later_requests = match sample.cold_start_failures {
            0 => self.later_requests.saturating_add(sample.load.requests),
            _ => 0,
        };
    }
}
