//! Small periodic tasks of a replica: for its connections, certificates and file of callers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;
use trimtab_tls::credentials;

use crate::admin::alarms::certificates;
use crate::admin::cluster_status::own_status;
use crate::callers::callers_file;
use crate::net::connection_limit::ConnectionLimit;
use crate::raft::transport::Peers;
use crate::replica::context::Context;

/// How often the addresses of the other replicas are resolved.
const RESERVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the replica looks for connections that must end.
const END_CONNECTIONS_INTERVAL: Duration = Duration::from_secs(1);
/// How often alarms about certificates are logged.
const LOG_ALARMS_INTERVAL: Duration = Duration::from_secs(3_600);
/// How often the replica checks whether its callers changed.
const SAVE_CALLERS_INTERVAL: Duration = Duration::from_secs(1);
/// A replica with very many callers saves them at most this part of the time.
const SAVE_CALLERS_PART: u32 = 10;

/// Ends the streams of callers and instances when this replica was removed, so that they move to
/// other replicas. The replica itself may have to run a little longer (`raft::removal`).
pub(super) async fn stop_when_removed(context: Context) {
    let mut status = context.handle.status();
    if status.wait_for(|status| status.removed).await.is_ok() {
        context.stop.cancel();
    }
}

/// Writes the numbers of callers to the data directory when they change. They are read after a
/// restart.
pub(super) async fn save_callers(context: Context, data_dir: PathBuf) {
    // A data directory with this file and without a log counts as damaged.
    let mut status = context.handle.status();
    let caught_up = async { status.wait_for(|status| status.caught_up).await.is_ok() };
    if context.stop.run_until_cancelled(caught_up).await != Some(true) {
        return;
    }
    let mut written = None;
    loop {
        let began = Instant::now();
        let (poller, directory) = (Arc::clone(&context.poller), data_dir.clone());
        let save = move || {
            let losses = poller.to_keep();
            if written.as_ref() != Some(&losses) {
                callers_file::write(&directory, &losses);
            }
            losses
        };
        // Not cancelled: the last numbers are written when this task has ended.
        written = spawn_blocking(save).await.ok();
        let pause = sleep(SAVE_CALLERS_INTERVAL.max(began.elapsed() * SAVE_CALLERS_PART));
        if context.stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

/// Makes clients leave connections that are too old for their certificates, or whose CA is no
/// longer trusted.
pub(super) async fn end_old_connections(context: Context) {
    let tls = context.tls.as_deref();
    let loaded = || tls.map(|tls| tls.credentials.current());
    let mut before = loaded();
    loop {
        let now = loaded();
        if let (Some(before), Some(now)) = (&before, &now)
            && !now.trusts_all_cas_of(before)
        {
            let (clients, now) = (context.connections.clients(), Arc::clone(now));
            // To verify thousands of certificates takes a second.
            let _ = spawn_blocking(move || {
                let refused = clients.iter().filter(|client| !client.is_accepted_by(&now));
                refused.for_each(|client| client.leave_soon());
            })
            .await;
        }
        before = now;
        context.connections.end_old(credentials::now());
        sleep(END_CONNECTIONS_INTERVAL).await;
    }
}

/// Logs the alarms about certificates of this replica and its clients.
pub(super) async fn log_certificate_alarms(context: Context) {
    loop {
        let status = own_status(&context).await;
        let of_clients = certificates::of_replicas(&[status], credentials::now());
        for alarm in certificates::of_own_files(&context)
            .into_iter()
            .chain(of_clients)
        {
            warn!("{alarm}");
        }
        sleep(LOG_ALARMS_INTERVAL).await;
    }
}

/// Reserves connections for the hosts of the other replicas, which may change.
pub(super) async fn reserve_for_replicas(peers: Peers, limit: Arc<ConnectionLimit>) {
    loop {
        for address in peers.ids().into_iter().filter_map(|id| peers.address(id)) {
            limit.reserve_for_address(&address).await;
        }
        sleep(RESERVE_INTERVAL).await;
    }
}
