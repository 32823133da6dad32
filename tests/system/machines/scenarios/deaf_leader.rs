//! The leader receives no packets from the other replicas, but they receive its packets. Then the
//! reverse.

use std::path::Path;
use std::time::Duration;

use crate::replicas::host;
use crate::stage::{Setting, Stage};

pub(super) fn play(directory: &Path) -> String {
    let stage = Stage::new(directory, Setting::default());
    let leader = stage.leader();
    let others = stage.replicas.others(&[leader]);
    for other in &others {
        stage.network.silence(&host(*other), &host(leader));
    }
    // The leader's heartbeats prevent an election until the leader steps down.
    let deaf = stage.changes_go_on();
    stage.let_run(Duration::from_secs(3));
    for other in &others {
        stage.network.unsilence(&host(*other), &host(leader));
    }
    stage.changes_go_on();
    let leader = stage.leader();
    let others = stage.replicas.others(&[leader]);
    for other in &others {
        stage.network.silence(&host(leader), &host(*other));
    }
    let mute = stage.changes_go_on();
    stage.let_run(Duration::from_secs(3));
    for other in &others {
        stage.network.unsilence(&host(leader), &host(*other));
    }
    let counts = stage.finish();
    format!("changes went on after {deaf:.1?} deaf, {mute:.1?} mute; {counts}")
}
