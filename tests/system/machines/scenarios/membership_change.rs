//! A new replica joins and gets a vote. Then the leader is removed from the cluster. Requests
//! continue meanwhile.

use std::path::Path;
use std::time::Duration;

use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings};
use crate::replicas::host;

/// The id of the new replica. The first replicas have the ids 1 to 3.
const NEW: u64 = 4;

/// The pause after each membership change. It is long enough for some route changes and some
/// hundred calls.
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
    // This succeeds as soon as the new replica has caught up.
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
    format!("replica {NEW} for {removed}, changes went on after {outage:.1?}; {counts}")
}

/// Repeats a `trimtab cluster` command until it succeeds.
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
            "  at first, trimtab {}: {}",
            arguments.join(" "),
            output.trim()
        );
    }
}
