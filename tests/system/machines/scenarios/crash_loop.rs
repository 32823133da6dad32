//! Kills and restarts each replica in turn, then all of them together.

use std::path::Path;
use std::time::{Duration, Instant};

use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings};

/// How long to keep cycling through the replicas.
const TIME: Duration = Duration::from_secs(15);

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    let until_then = Instant::now() + TIME;
    let mut kills = 0;
    for id in fixture.replicas.ids().into_iter().cycle() {
        if Instant::now() >= until_then {
            break;
        }
        fixture.replicas.kill(id);
        kills += 1;
        fixture.wait_for_change();
        fixture.replicas.start(&fixture.network, id);
        wait_until_serving(&fixture, id);
    }
    for id in fixture.replicas.ids() {
        fixture.replicas.kill(id);
        kills += 1;
    }
    for id in fixture.replicas.ids() {
        fixture.replicas.start(&fixture.network, id);
    }
    let counts = fixture.finish();
    format!("{kills} kills; {counts}")
}

/// Waits for a restarted replica to serve reads, which it only does once it has caught up.
fn wait_until_serving(fixture: &Fixture, id: u64) {
    wait_until(&format!("replica {id} to answer"), || {
        fixture.replicas.view(&fixture.network, id)
    });
}
