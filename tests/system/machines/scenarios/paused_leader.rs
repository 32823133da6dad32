//! Freezes the leader and then a follower, each for at least two TTLs. Live instances must stay
//! registered even at the minimum TTL.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use crate::fixture::{Fixture, Settings};

pub(super) fn run(directory: &Path) -> String {
    let settings = Settings {
        ttl: Duration::from_secs(3),
        // Keep the hold short so that mass-expiry protection can't mask a failure.
        mass_expiry_hold: Duration::from_secs(1),
        ..Settings::default()
    };
    let mut fixture = Fixture::new(directory, settings);
    let leader = fixture.leader();
    let others = fixture.replicas.others(&[leader]);
    fixture.replicas.signal(leader, Signal::STOP);
    let outage = fixture.wait_for_change();
    let next = fixture.replicas.leader(&fixture.network, &others);
    fixture.steady = vec![next];
    fixture.run_for(settings.ttl.mul_f64(2.0));
    fixture.replicas.signal(leader, Signal::CONT);
    fixture.replicas.caught_up(&fixture.network, leader);

    let follower = fixture.replicas.others(&[leader, next])[0];
    fixture.replicas.signal(follower, Signal::STOP);
    fixture.run_for(settings.ttl.mul_f64(2.0));
    fixture.replicas.signal(follower, Signal::CONT);
    let counts = fixture.finish();
    format!("writes resumed after {outage:.1?}; {counts}")
}
