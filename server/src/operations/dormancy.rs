//! Marks services as dormant, and wakes them up, while this replica is the leader.

use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};
use trimtab_registry::command::Command;

use crate::operations::Operations;
use crate::tasks::ticks;

/// Shorter than the load history's period, so that every decision is picked up.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Proposes the load history's decisions for the duration of one leader term.
pub(super) async fn run(operations: Arc<Operations>) {
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;

        let due = operations.monitor.request_history().dormancy.take_due();
        for decision in due {
            let (service, is_dormant) = (decision.service.clone(), decision.is_dormant);
            match operations
                .cluster
                .raft
                .propose(Command::SetDormant(decision))
                .await
            {
                Ok(_) if is_dormant => {
                    info!(%service, "service is dormant, and no longer monitored")
                }
                Ok(_) => info!(%service, "dormant service has requests; monitoring it again"),
                Err(error) => debug!(%service, %error, "failed to update a service's dormancy"),
            }
        }
    }
}
