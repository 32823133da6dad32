//! Describes which replicas are reachable, for errors about a missing quorum.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::status::ConsensusStatus;
use crate::raft::transport::Peers;

/// How long a peer may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a description is reused. Without a quorum every caller needs one, and the peers should
/// not be asked each time.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// Asks the peers at most once a second.
#[derive(Debug, Default)]
pub(super) struct QuorumStatus {
    last: Mutex<Option<(Instant, String)>>,
}

impl QuorumStatus {
    /// Names the members that do not answer.
    pub(super) async fn describe(&self, status: &ConsensusStatus, peers: &Peers) -> String {
        let mut last = self.last.lock().await;
        if let Some((_, words)) = last.as_ref().filter(|(when, _)| when.elapsed() < FRESH_FOR) {
            return words.clone();
        }
        let words = ask(status, peers).await;
        *last = Some((Instant::now(), words.clone()));
        words
    }
}

async fn ask(status: &ConsensusStatus, peers: &Peers) -> String {
    let probes = peers.ids().into_iter().map(|id| async move {
        let answer = timeout(PROBE_TIMEOUT, peers.replica_status(id)).await;
        let is_silent = !matches!(answer, Ok(Ok(_)));
        is_silent.then(|| id.to_string())
    });
    let silent: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    let others = match silent.as_slice() {
        [] => format!("the replicas elect a leader in term {}", status.term),
        [one] => format!("replica {one} does not answer"),
        several => format!("replicas {} do not answer", several.join(", ")),
    };
    match &status.halted {
        Some(reason) => format!("{others}; replica {}: {reason}", status.id),
        None => others,
    }
}
