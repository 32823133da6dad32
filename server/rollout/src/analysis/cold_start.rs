//! Excludes an instance's first few errors, which are often caused by a cold start.
//!
//! An instance may not have connected to its dependencies yet when it first receives traffic or
//! becomes ready again. It's considered cold until its first successful request.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_registry::instance::Instance;

use crate::interval::ReleaseTraffic;
use crate::statistics::tally::SEGMENTS_MAX;

/// Maximum number of errors excluded per cold start.
const ERRORS_PER_START_MAX: u64 = 3;

/// Maximum number of errors excluded per release over the whole rollout.
const EXCLUDED_ERRORS_MAX: u64 = 30;

/// Tracks the cold-start errors of one release's instances.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ColdStarts {
    /// Errors excluded so far.
    #[prost(uint64, tag = "1")]
    pub(crate) excluded_errors: u64,
    /// Requests since the last excluded error.
    #[prost(uint64, tag = "2")]
    pub(crate) requests_since_error: u64,
    /// How many more errors may be excluded for each instance that has received traffic.
    #[prost(btree_map = "string, uint64", tag = "3")]
    allowances: BTreeMap<String, u64>,
}

impl ColdStarts {
    /// Removes cold-start errors from an interval's sample.
    pub(crate) fn exclude_errors(&mut self, sample: &mut ReleaseTraffic, ready: &[&Instance]) {
        self.allowances
            .retain(|id, _| ready.iter().any(|instance| instance.id().as_str() == id));

        for (id, load) in &mut sample.instances {
            if !self.allowances.contains_key(id.as_str()) && self.allowances.len() < SEGMENTS_MAX {
                self.allowances.insert(id.to_string(), ERRORS_PER_START_MAX);
            }
            let Some(allowance) = self.allowances.get_mut(id.as_str()) else {
                continue;
            };

            let excluded = load
                .errors
                .min(*allowance)
                .min(EXCLUDED_ERRORS_MAX.saturating_sub(self.excluded_errors));
            // The first success ends the cold start, and all later errors count.
            *allowance = if load.successes() > 0 {
                0
            } else {
                *allowance - excluded
            };
            self.excluded_errors += excluded;
            sample.cold_start_errors += excluded;
            if excluded > 0 && load.successes() == 0 {
                sample.still_cold.insert(id.clone(), excluded);
            }

            for load in [load, &mut sample.load] {
                load.requests = load.requests.saturating_sub(excluded);
                load.errors = load.errors.saturating_sub(excluded);
            }
        }

        self.requests_since_error = match sample.cold_start_errors {
            0 => self
                .requests_since_error
                .saturating_add(sample.load.requests),
            _ => 0,
        };
    }
}
