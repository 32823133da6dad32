//! The leader loses its network for some seconds. The other replicas elect a new leader, and an
//! instance is killed.

use std::path::Path;
use std::time::Duration;

use crate::replicas::host;
use crate::stage::{Setting, Stage};

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::new(directory, Setting::default());
    let leader = stage.leader();
    let others = stage.replicas.others(&[leader]);
    stage.steady = others.clone();
    stage.network.unplug(&host(leader));
    let outage = stage.changes_go_on();
    stage.replicas.leader(&stage.network, &others);
    // The new leader must remove this instance, even if it has never received a keepalive from it.
    stage.kill_instance("v2-zb-0");
    stage.let_run(Duration::from_secs(5));
    stage.network.plug(&host(leader));
    let counts = stage.finish();
    format!("changes went on after {outage:.1?}; {counts}")
}
