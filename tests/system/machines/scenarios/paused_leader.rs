//! The process of the leader is stopped for two TTLs or longer, then the process of a follower. No
//! live instance is removed, even with the shortest TTL.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use crate::fixture::{Fixture, Settings};

pub(super) fn run(directory: &Path) -> String {
    let settings = Settings {
        ttl: Duration::from_secs(3),
        // A short hold: mass-expiry protection alone would not keep the instances registered.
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
    format!("changes went on after {outage:.1?}; {counts}")
}
