//! Tells the instances of a group in teardown to retire as soon as no call to the group is in
//! flight.
//!
//! Every replica does this for the instances that send keepalives to it. So a teardown continues
//! even if the command that started it was interrupted. After a restart, a replica counts the time
//! limit from zero.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use crate::callers::ack_collector::AckCollector;
use crate::instances::lease::keepalive::KeepaliveStreams;
use crate::tasks::ticks;

/// Callers report their calls at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is cancelled.
pub(crate) async fn end_drains(keepalives: Arc<KeepaliveStreams>, collector: Arc<AckCollector>) {
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        for group in keepalives.draining() {
            let (service, name) = &group;
            let callers = collector.collect(slice::from_ref(service)).await;
            let is_idle = callers.is_idle(service, name);
            let has_timed_out = || {
                keepalives
                    .drain_remaining(&group)
                    .is_some_and(|remaining| remaining.is_zero())
            };
            if is_idle || has_timed_out() {
                info!(%service, group = %name, is_idle, "the instances of a group stop");
                keepalives.end_drain(&group);
            }
        }
    }
}
