//! Partitions the leader from two of the three zones. Their instances must stay registered by
//! sending keepalives through other replicas.

use std::path::Path;

use crate::fixture::{Fixture, Settings, ZONES};
use crate::replicas::host;

/// The zones cut off from the leader, which hold two thirds of the instances.
const PARTITIONED_ZONES: [&str; 2] = [ZONES[0], ZONES[1]];

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    fixture.steady = fixture.replicas.ids();
    let leader = fixture.leader();
    for zone in PARTITIONED_ZONES {
        fixture.network.partition(&host(leader), zone);
    }
    // Outlast the TTL, so that leases expire unless keepalives are being forwarded.
    fixture.run_for(fixture.settings.ttl.mul_f64(1.5));
    for zone in PARTITIONED_ZONES {
        fixture.network.heal(&host(leader), zone);
    }
    fixture.finish().to_string()
}
