//! How long a client looks for a replica that has a leader and belongs to the known cluster, before
//! settling for any replica that responds.

use std::time::Duration;

/// The smallest cluster that can tolerate losing a replica.
const REPLICAS_MIN: usize = 3;

/// Minimum search time when the endpoint list is short, enough for about ten connection attempts.
/// It's a duration rather than an attempt count so that slow replicas receive fewer attempts.
const SEARCH_TIME_MIN: Duration = Duration::from_secs(1);

/// Returns the minimum search time for the given number of endpoints.
///
/// A short endpoint list may point at load balancers, in which case trying each endpoint once
/// wouldn't reach every replica.
pub(crate) fn min_search_time(endpoint_count: usize) -> Duration {
    if endpoint_count < REPLICAS_MIN {
        SEARCH_TIME_MIN
    } else {
        Duration::ZERO
    }
}
