//! No replica reaches one zone, but callers do. The instances of the zone become SUSPECT, stay
//! registered, and recover.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::replicas::host;
use crate::stage::{Setting, Stage, ZONES};

const DARK: &str = ZONES[1];

pub(super) fn play(directory: &Path) -> String {
    let setting = Setting {
        // Mass-expiry protection of a zone needs at least 3 silent instances. With this setting, a
        // zone has 4.
        per_zone: 2,
        ..Setting::default()
    };
    let mut stage = Stage::new(directory, setting);
    stage.steady = stage.replicas.ids();
    for id in stage.replicas.ids() {
        stage.network.cut(&host(id), DARK);
    }
    wait_until("only the instances of the zone to be suspect", || {
        of_zone(&stage, "suspect")
    });
    stage.let_run(setting.ttl.mul_f64(1.5));
    for id in stage.replicas.ids() {
        stage.network.mend(&host(id), DARK);
    }
    wait_until("all instances to be ready", || of_zone(&stage, "ready"));
    stage.finish().to_string()
}

/// Returns `Some` if all instances of the zone have this status and all other instances are ready.
fn of_zone(stage: &Stage, status: &str) -> Option<()> {
    let statuses = stage.statuses(1)?;
    let mut all = statuses.iter();
    let fits = all.all(|(id, is)| is == if id.contains(DARK) { status } else { "ready" });
    fits.then_some(())
}
