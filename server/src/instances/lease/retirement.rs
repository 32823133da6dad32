//! Tells a torn-down group's instances to retire once its in-flight requests complete.
//!
//! Each replica notifies the instances connected to it, so a teardown continues even if the command
//! that started it is interrupted. Restarting a replica resets its drain timeout.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use crate::callers::ack_collector::AckCollector;
use crate::instances::lease::keepalive::KeepaliveStreams;
use crate::tasks::ticks;

/// Matches the interval between callers' load reports.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Retires draining groups as they become idle or time out. Runs until canceled.
pub(crate) async fn end_drains(keepalives: Arc<KeepaliveStreams>, collector: Arc<AckCollector>) {
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        for group in keepalives.draining_groups() {
            let (service, name) = &group;
            let callers = collector.collect(slice::from_ref(service)).await;
            let is_idle = callers.is_idle(service, name);
            let has_timed_out = || {
                keepalives
                    .drain_remaining(&group)
                    .is_some_and(|remaining| remaining.is_zero())
            };
            if is_idle || has_timed_out() {
                info!(%service, group = %name, is_idle, "drain finished; retiring instances");
                keepalives.end_drain(&group);
            }
        }
    }
}
