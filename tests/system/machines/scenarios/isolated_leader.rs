//! Disconnects the leader for a few seconds, and kills an instance once a new leader is elected.

use std::path::Path;
use std::time::Duration;

use crate::fixture::{Fixture, Settings};
use crate::replicas::host;

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    let leader = fixture.leader();
    let others = fixture.replicas.others(&[leader]);
    fixture.steady = others.clone();
    fixture.network.unplug(&host(leader));
    let outage = fixture.wait_for_change();
    fixture.replicas.leader(&fixture.network, &others);
    // The new leader must remove this instance, even if it has never received a keepalive from it.
    fixture.kill_instance("v2-zb-0");
    fixture.run_for(Duration::from_secs(5));
    fixture.network.plug(&host(leader));
    let counts = fixture.finish();
    format!("writes resumed after {outage:.1?}; {counts}")
}
