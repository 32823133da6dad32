//! Runs leader-only tasks.

use super::Handle;
use crate::raft::status::ConsensusStatus;

impl Handle {
    /// Runs `work(term)` whenever this replica becomes the leader and has applied all earlier
    /// entries.
    ///
    /// The future is dropped when leadership is lost. Returns once Raft has stopped.
    pub(crate) async fn run_while_leader<F: Future<Output = ()>>(
        &self,
        mut work: impl FnMut(u64) -> F,
    ) {
        let leader_term =
            |status: &ConsensusStatus| status.is_caught_up_leader.then_some(status.term);
        let mut status = self.status();
        loop {
            let leadership = status.wait_for(|status| status.is_caught_up_leader).await;
            let Ok(term) = leadership.map(|status| status.term) else {
                return;
            };

            // If the work completes early, wait for the next term before running it again.
            let work_then_idle = async {
                work(term).await;
                std::future::pending().await
            };
            let leadership_lost = async {
                status
                    .wait_for(|status| leader_term(status) != Some(term))
                    .await
                    .is_ok()
            };
            // Check for lost leadership first, so that `work` is never polled after this replica is
            // known to have stepped down.
            let is_raft_running: bool = tokio::select! {
                biased;
                is_raft_running = leadership_lost => is_raft_running,
                never = work_then_idle => never,
            };
            if !is_raft_running {
                return;
            }
        }
    }
}
