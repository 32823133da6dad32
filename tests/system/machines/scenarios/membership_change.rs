//! Adds a replica, promotes it to a voter and removes the leader, all under load.

use std::path::Path;
use std::time::Duration;

use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings};
use crate::replicas::host;

/// The new replica's ID. The original replicas are 1 to 3.
const NEW: u64 = 4;

/// Pause after each membership change, enough for several route changes and a few hundred requests.
const SETTLE_TIME: Duration = Duration::from_secs(2);

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::new(directory, Settings::default());
    fixture
        .network
        .add(&host(NEW))
        .expect("the host is created");
    fixture.replicas.join(&fixture.network, NEW);
    let address = fixture.replicas.address(NEW);
    change(&fixture, &["add", &address]);
    fixture.wait_for_change();
    // Promotion is retried until the new replica has caught up.
    change(&fixture, &["promote", &NEW.to_string()]);
    fixture.run_for(SETTLE_TIME);
    let removed = fixture.leader();
    fixture.steady = fixture.replicas.others(&[removed, NEW]);
    change(&fixture, &["remove", &removed.to_string()]);
    fixture.replicas.wait_for_exit(removed);
    let outage = fixture.wait_for_change();
    fixture.run_for(SETTLE_TIME);
    assert_ne!(fixture.leader(), removed);
    let counts = fixture.finish();
    format!("replica {NEW} replaced {removed}, writes resumed after {outage:.1?}; {counts}")
}

/// Retries a `trimtab cluster` command until it succeeds.
fn change(fixture: &Fixture, message: &[&str]) {
    let arguments: Vec<&str> = ["cluster"].iter().chain(message).copied().collect();
    let ids = fixture.replicas.ids();
    let mut output = String::new();
    let request = || match fixture
        .replicas
        .run_command(&fixture.network, &ids, &arguments)
    {
        Ok(done) => Some(done),
        Err(why) => {
            output = why;
            None
        }
    };
    wait_until(&format!("trimtab {}", arguments.join(" ")), request);
    if !output.is_empty() {
        println!(
            "  retried trimtab {}: {}",
            arguments.join(" "),
            output.trim()
        );
    }
}
