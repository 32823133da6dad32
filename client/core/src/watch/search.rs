//! How long a client searches for a better replica before it accepts the one that answers.

use std::time::Duration;

/// A registry that survives the loss of a replica has at least this many.
const REPLICAS_MIN: usize = 3;

/// Enough time for about ten connections. It is a time and not a number, so that slow replicas get
/// fewer connections.
const SEARCH_TIME_MIN: Duration = Duration::from_secs(1);

/// The minimum time of a search among this number of endpoints.
///
/// With few endpoints, each may stand for several replicas, as a load balancer does. Then one
/// connection to each endpoint does not reach all replicas.
pub(crate) fn search_min(endpoints: usize) -> Duration {
    if endpoints < REPLICAS_MIN {
        SEARCH_TIME_MIN
    } else {
        Duration::ZERO
    }
}
