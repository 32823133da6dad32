//! Partitions the leader in one direction at a time: first inbound, then outbound.

use std::path::Path;
use std::time::Duration;

use crate::fixture::{Fixture, Settings};
use crate::replicas::host;

pub(super) fn run(directory: &Path) -> String {
    let fixture = Fixture::new(directory, Settings::default());
    let leader = fixture.leader();
    let others = fixture.replicas.others(&[leader]);
    for other in &others {
        fixture.network.block(&host(*other), &host(leader));
    }
    // The leader's heartbeats prevent an election until the leader steps down.
    let deaf = fixture.wait_for_change();
    fixture.run_for(Duration::from_secs(3));
    for other in &others {
        fixture.network.unblock(&host(*other), &host(leader));
    }
    fixture.wait_for_change();
    let leader = fixture.leader();
    let others = fixture.replicas.others(&[leader]);
    for other in &others {
        fixture.network.block(&host(leader), &host(*other));
    }
    let mute = fixture.wait_for_change();
    fixture.run_for(Duration::from_secs(3));
    for other in &others {
        fixture.network.unblock(&host(leader), &host(*other));
    }
    let counts = fixture.finish();
    format!("writes resumed after {deaf:.1?} (inbound), {mute:.1?} (outbound); {counts}")
}
