//! The process of the leader is stopped for two TTLs or longer, then the process of a follower. No
//! live instance is removed, even with the shortest TTL.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use crate::stage::{Setting, Stage};

pub(super) fn play(directory: &Path) -> String {
    let setting = Setting {
        ttl: Duration::from_secs(3),
        // A short hold: mass-expiry protection alone would not keep the instances registered.
        mass_expiry_hold: Duration::from_secs(1),
        ..Setting::default()
    };
    let mut stage = Stage::new(directory, setting);
    let leader = stage.leader();
    let others = stage.replicas.others(&[leader]);
    stage.replicas.signal(leader, Signal::STOP);
    let outage = stage.changes_go_on();
    let next = stage.replicas.leader(&stage.network, &others);
    stage.steady = vec![next];
    stage.let_run(setting.ttl.mul_f64(2.0));
    stage.replicas.signal(leader, Signal::CONT);
    stage.replicas.caught_up(&stage.network, leader);

    let follower = stage.replicas.others(&[leader, next])[0];
    stage.replicas.signal(follower, Signal::STOP);
    stage.let_run(setting.ttl.mul_f64(2.0));
    stage.replicas.signal(follower, Signal::CONT);
    let counts = stage.finish();
    format!("changes went on after {outage:.1?}; {counts}")
}
