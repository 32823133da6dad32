//! Waits until every live caller of a service has acknowledged a revision.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::registration::Drained;
use crate::registry::acks::{Acks, RECONNECT_BACKOFF};
use crate::registry::replicas::{DEFAULT_TIMEOUT, Replicas};

/// Waits up to `wait` for every caller to acknowledge `revision`, retrying after any error.
pub(crate) async fn wait_for_acks(
    replicas: &Replicas,
    service: &str,
    revision: u64,
    wait: Duration,
) -> Drained {
    let services = vec![service.to_owned()];
    let mut acks = Acks::new(replicas.clone(), DEFAULT_TIMEOUT, services, revision);

    let mut laggards = Vec::new();
    let all_acks = async {
        loop {
            match acks.next().await {
                Ok(None) => return,
                Ok(Some(progress)) => laggards = progress.laggards,
                Err(error) => {
                    tracing::debug!(%error, service, revision, "failed to read caller acks");
                    sleep(RECONNECT_BACKOFF).await;
                }
            }
        }
    };

    let complete = timeout(wait, all_acks).await.is_ok();
    if complete {
        laggards.clear();
    }
    let laggards = laggards.into_iter().map(|laggard| laggard.name).collect();
    Drained { complete, laggards }
}
