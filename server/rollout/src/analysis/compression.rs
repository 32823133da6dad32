//! Detects methods whose responses the canary compresses but the control doesn't.

use std::collections::BTreeSet;

use trimtab_load::methods::COMBINED_METHODS_MAX;

use crate::interval::ReleaseTraffic;
use crate::sides::{Side, Sides};

/// The methods for which each release has returned a compressed response.
#[derive(Debug, Default)]
pub(super) struct Compression {
    methods: Sides<BTreeSet<String>>,
}

impl Compression {
    /// Records an interval and returns the methods that only the canary compresses.
    pub(super) fn record(&mut self, interval: &Sides<ReleaseTraffic>) -> Vec<String> {
        for side in Side::BOTH {
            for (sample_key, _) in interval[side].samples.rows() {
                if sample_key.is_compressed && self.methods[side].len() < COMBINED_METHODS_MAX {
                    self.methods[side].insert(sample_key.method.clone());
                }
            }
        }
        self.methods
            .canary
            .difference(&self.methods.control)
            .cloned()
            .collect()
    }
}
