//! One replica after the other is killed and restarted. Then all replicas are killed at once.

use std::path::Path;
use std::time::{Duration, Instant};

use trimtab_tests::eventually::wait_until;

use crate::stage::{Setting, Stage};

/// The duration of the loop.
const TIME: Duration = Duration::from_secs(15);

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::new(directory, Setting::default());
    let until_then = Instant::now() + TIME;
    let mut kills = 0;
    for id in stage.replicas.ids().into_iter().cycle() {
        if Instant::now() >= until_then {
            break;
        }
        stage.replicas.kill(id);
        kills += 1;
        stage.changes_go_on();
        stage.replicas.start(&stage.network, id);
        back(&stage, id);
    }
    for id in stage.replicas.ids() {
        stage.replicas.kill(id);
        kills += 1;
    }
    for id in stage.replicas.ids() {
        stage.replicas.start(&stage.network, id);
    }
    let counts = stage.finish();
    format!("{kills} kills; {counts}")
}

/// Waits until a restarted replica answers. It answers only when it has caught up.
fn back(stage: &Stage, id: u64) {
    wait_until(&format!("replica {id} to answer"), || {
        stage.replicas.view(&stage.network, id)
    });
}
