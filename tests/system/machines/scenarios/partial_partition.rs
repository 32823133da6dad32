//! The leader has no connection to two of three zones. Their keepalives go to other replicas. No
//! instance is removed.

use std::path::Path;

use crate::fixture::{Fixture, Settings, ZONES};
use crate::replicas::host;

/// The zones without a connection to the leader. They have two thirds of the instances.
const PARTITIONED_ZONES: [&str; 2] = [ZONES[0], ZONES[1]];

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    fixture.steady = fixture.replicas.ids();
    let leader = fixture.leader();
    for zone in PARTITIONED_ZONES {
        fixture.network.partition(&host(leader), zone);
    }
    // Longer than the TTL: without keepalives through other replicas, the leases would expire.
    fixture.run_for(fixture.settings.ttl.mul_f64(1.5));
    for zone in PARTITIONED_ZONES {
        fixture.network.heal(&host(leader), zone);
    }
    fixture.finish().to_string()
}
