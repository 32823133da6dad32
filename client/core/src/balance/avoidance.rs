//! Works out which endpoints least-loaded balancing is avoiding, for diagnostics.
//!
//! The balancer itself keeps no such list, since it only ever compares two endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use crate::balance::endpoint::{Connection, Endpoint};
use crate::balance::endpoint_group::ERROR_TOLERANCE;
use crate::balance::error_rate::ErrorRate;
use crate::policy::Balancing;
use crate::view::InstanceStatus;

/// The lowest error rate among each group's serving endpoints.
#[derive(Debug)]
pub(crate) struct Avoidance<'a>(BTreeMap<&'a str, &'a ErrorRate>);

impl<'a> Avoidance<'a> {
    pub(crate) fn new<C: Connection + 'a>(
        balancing: Balancing,
        endpoints: impl Iterator<Item = &'a Arc<Endpoint<C>>>,
    ) -> Self {
        let mut lowest = BTreeMap::<&str, &ErrorRate>::new();
        if balancing == Balancing::RoundRobin {
            return Self(lowest);
        }

        for endpoint in endpoints.filter(|endpoint| is_serving(endpoint)) {
            let rate = &endpoint.stats().error_rate;
            if rate.get().is_some() {
                let group_rate = lowest.entry(&endpoint.group).or_insert(rate);
                if rate.get() < group_rate.get() {
                    *group_rate = rate;
                }
            }
        }
        Self(lowest)
    }

    /// Returns whether `endpoint` is in rotation, but loses traffic to a peer with fewer errors.
    pub(crate) fn avoids<C: Connection>(&self, endpoint: &Endpoint<C>, now: Instant) -> bool {
        let rate = &endpoint.stats().error_rate;
        let lowest = self.0.get(&*endpoint.group);
        is_serving(endpoint)
            && lowest.is_some_and(|lowest| rate.excess_over(lowest, now) > ERROR_TOLERANCE)
    }
}

fn is_serving<C: Connection>(endpoint: &Endpoint<C>) -> bool {
    endpoint.status == InstanceStatus::Ready
        && endpoint.stats().is_connected()
        && !endpoint.is_ejected()
}
