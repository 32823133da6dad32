//! Partitions one zone from the replicas but not from callers. Its instances must become suspect,
//! stay registered and then recover.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings, ZONES};
use crate::replicas::host;

const PARTITIONED_ZONE: &str = ZONES[1];

pub(super) fn run(directory: &Path) -> String {
    let settings = Settings {
        // Run 4 instances per zone, since mass-expiry protection needs at least 3 to go missing.
        per_zone: 2,
        ..Settings::default()
    };
    let mut fixture = Fixture::new(directory, settings);
    fixture.steady = fixture.replicas.ids();
    for id in fixture.replicas.ids() {
        fixture.network.partition(&host(id), PARTITIONED_ZONE);
    }
    wait_until("only the instances of the zone to be suspect", || {
        zone_has_status(&fixture, "suspect")
    });
    fixture.run_for(settings.ttl.mul_f64(1.5));
    for id in fixture.replicas.ids() {
        fixture.network.heal(&host(id), PARTITIONED_ZONE);
    }
    wait_until("all instances to be ready", || {
        zone_has_status(&fixture, "ready")
    });
    fixture.finish().to_string()
}

/// Returns `Some` if all instances of the zone have this status and all other instances are ready.
fn zone_has_status(fixture: &Fixture, status: &str) -> Option<()> {
    let statuses = fixture.statuses(1)?;
    let mut all = statuses.iter();
    let fits = all.all(|(id, is)| {
        is == if id.contains(PARTITIONED_ZONE) {
            status
        } else {
            "ready"
        }
    });
    fits.then_some(())
}
