//! The leader has no connection to two of three zones. Their keepalives go to other replicas. No
//! instance is removed.

use std::path::Path;

use crate::replicas::host;
use crate::stage::{Setting, Stage, ZONES};

/// The zones without a connection to the leader. They have two thirds of the instances.
const UNHEARD: [&str; 2] = [ZONES[0], ZONES[1]];

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::new(directory, Setting::default());
    stage.steady = stage.replicas.ids();
    let leader = stage.leader();
    for zone in UNHEARD {
        stage.network.cut(&host(leader), zone);
    }
    // Longer than the TTL: without keepalives through other replicas, the leases would expire.
    stage.let_run(stage.setting.ttl.mul_f64(1.5));
    for zone in UNHEARD {
        stage.network.mend(&host(leader), zone);
    }
    stage.finish().to_string()
}
