//! Runs work only while this replica leads.

use super::Handle;
use crate::raft::status::ConsensusStatus;

impl Handle {
    /// Starts `work` with its term each time that this replica becomes the leader and has applied
    /// the log. The work is dropped when that term ends. Returns when Raft has stopped.
    pub(crate) async fn run_while_leader<F: Future<Output = ()>>(
        &self,
        mut work: impl FnMut(u64) -> F,
    ) {
        let term_of = |status: &ConsensusStatus| status.is_caught_up_leader.then_some(status.term);
        let mut status = self.status();
        loop {
            let leadership = status.wait_for(|status| status.is_caught_up_leader).await;
            let Ok(term) = leadership.map(|status| status.term) else {
                return;
            };

            // Work that returns early is not started again in the same term.
            let work = async {
                work(term).await;
                std::future::pending().await
            };
            let ended = async {
                status
                    .wait_for(|status| term_of(status) != Some(term))
                    .await
                    .is_ok()
            };
            // The end of the term is polled first, so that the work takes no step after that is
            // known.
            let continues: bool = tokio::select! {
                biased;
                continues = ended => continues,
                never = work => never,
            };
            if !continues {
                return;
            }
        }
    }
}
