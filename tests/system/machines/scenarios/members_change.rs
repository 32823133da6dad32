//! A new replica joins and gets a vote. Then the leader is removed from the cluster. Requests
//! continue meanwhile.

use std::path::Path;
use std::time::Duration;

use trimtab_tests::eventually::wait_until;

use crate::replicas::host;
use crate::stage::{Setting, Stage};

/// The id of the new replica. The first replicas have the ids 1 to 3.
const NEW: u64 = 4;

/// The pause after each membership change. It is long enough for some route changes and some
/// hundred calls.
const BETWEEN: Duration = Duration::from_secs(2);

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::new(directory, Setting::default());
    stage.network.add(&host(NEW)).expect("the host is created");
    stage.replicas.join(&stage.network, NEW);
    let address = stage.replicas.address(NEW);
    change(&stage, &["add", &address]);
    stage.changes_go_on();
    // This succeeds as soon as the new replica has caught up.
    change(&stage, &["promote", &NEW.to_string()]);
    stage.let_run(BETWEEN);
    let removed = stage.leader();
    stage.steady = stage.replicas.others(&[removed, NEW]);
    change(&stage, &["remove", &removed.to_string()]);
    stage.replicas.await_end(removed);
    let outage = stage.changes_go_on();
    stage.let_run(BETWEEN);
    assert_ne!(stage.leader(), removed);
    let counts = stage.finish();
    format!("replica {NEW} for {removed}, changes went on after {outage:.1?}; {counts}")
}

/// Repeats a `trimtab cluster` command until it succeeds.
fn change(stage: &Stage, words: &[&str]) {
    let question: Vec<&str> = ["cluster"].iter().chain(words).copied().collect();
    let ids = stage.replicas.ids();
    let mut said = String::new();
    let asked = || match stage.replicas.ask(&stage.network, &ids, &question) {
        Ok(done) => Some(done),
        Err(why) => {
            said = why;
            None
        }
    };
    wait_until(&format!("trimtab {}", question.join(" ")), asked);
    if !said.is_empty() {
        println!(
            "  at first, trimtab {}: {}",
            question.join(" "),
            said.trim()
        );
    }
}
