//! One replica after the other is killed and restarted. Then all replicas are killed at once.

use std::path::Path;
use std::time::{Duration, Instant};

use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings};

/// The duration of the loop.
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
        back(&fixture, id);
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

/// Waits until a restarted replica answers. It answers only when it has caught up.
fn back(fixture: &Fixture, id: u64) {
    wait_until(&format!("replica {id} to answer"), || {
        fixture.replicas.view(&fixture.network, id)
    });
}
