//! The list of the background tasks of a replica.

use std::sync::Arc;

use crate::admin::Admin;
use crate::bootstrap::removed_member;
use crate::controllers::{cluster_version, drain_expiry, rollouts, webhook};
use crate::lease::forward::Forwarder;
use crate::lease::retirement;
use crate::node::upkeep;
use crate::raft::handle::Handle;
use crate::raft::transport::Peers;
use crate::replica::context::Context;
use crate::tasks::Supervisor;

/// Starts the tasks that need only the handles of the parts.
pub(super) fn start(tasks: &Supervisor, context: &Context, admin: &Admin, forwarder: Forwarder) {
    let (handle, peers, lessor) = (&context.handle, &context.peers, &context.lessor);

    // Without these two, the replica would keep dead instances, or let live ones expire.
    tasks.essential("lessor", Arc::clone(lessor).run(handle.clone()));
    tasks.essential(
        "keepalive-forwarder",
        forwarder.run(Arc::clone(lessor), handle.clone(), peers.clone()),
    );

    tasks.restarting("heartbeats", peers, Peers::send_heartbeats);
    tasks.restarting("health", handle, Handle::check_health);
    tasks.restarting("removal-check", context, removed_member::find_out);
    tasks.restarting("stop-at-removal", context, upkeep::stop_when_removed);
    tasks.restarting("old-connections", context, upkeep::end_old_connections);
    tasks.restarting("certificate-log", context, upkeep::log_certificate_alarms);

    tasks.restarting(
        "views",
        &context.views,
        |views| async move { views.run().await },
    );
    tasks.restarting("lost-callers", context, |context| {
        context.poller.run(context.settles_at)
    });
    tasks.restarting("teardowns", context, |context| {
        retirement::end_drains(context.keepalives, context.ack_collector)
    });
    tasks.restarting("drain-expiry", context, drain_expiry::run);

    tasks.restarting("monitor", admin, Admin::monitor_services);
    tasks.restarting("load-history", admin, Admin::record_load);

    let both = (context.clone(), admin.clone());
    tasks.restarting("rollouts", &both, |(context, admin)| async move {
        let run = |term| rollouts::run(context.clone(), admin.clone(), term);
        context.handle.while_leading(run).await;
    });
    tasks.restarting("webhook", &both, |(context, admin)| async move {
        context
            .handle
            .while_leading(|_| webhook::run(&context, &admin))
            .await;
    });
    tasks.restarting(
        "cluster-version",
        context,
        |Context { handle, peers, .. }| async move {
            handle
                .while_leading(|_| cluster_version::raise(&handle, &peers))
                .await;
        },
    );
}
