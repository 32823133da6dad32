//! Operator-initiated changes, their guards and the rollout loop.
//!
//! `Operations` has one method per request. API handlers only decode the request and encode the
//! response, so every protocol goes through the same guards, as do automatic teardowns.
//!
//! The guards here depend on state that isn't replicated, such as load reports, acks and scraped
//! metrics, and run before a command is proposed. Guards that only need replicated state run in the
//! state machine, in log order.

use std::sync::Arc;

use self::query_file::QueryFile;
use self::scrape::Scraper;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::config::prometheus::PrometheusSettings;
use crate::instances::Instances;
use crate::monitor::Monitor;
use crate::net::Net;
use crate::operations::prometheus::Prometheus;
use crate::tasks::Supervisor;

mod bypass_guard;
mod certificates;
mod changes;
mod dormancy;
mod error_rate_guard;
mod inspect_metrics;
mod inspect_queries;
mod overload_guard;
pub(crate) mod principal;
mod prometheus;
mod query_file;
mod revocation;
mod rollback_target_guard;
mod rollout_loop;
mod rollouts;
pub mod scrape;
mod sources;
mod teardown_guard;

/// Executes changes on behalf of operators and deployers.
///
/// Admission control has already authorized the RPC method, so this only checks what a deployer may
/// change (see `principal`).
#[derive(Debug)]
pub(crate) struct Operations {
    scraper: Arc<Scraper>,
    prometheus: Arc<Prometheus>,
    query_file: QueryFile,
    cluster: Arc<Cluster>,
    callers: Arc<Callers>,
    instances: Arc<Instances>,
    net: Arc<Net>,
    monitor: Arc<Monitor>,
}

impl Operations {
    pub(crate) fn start(
        tasks: &Supervisor,
        cluster: &Arc<Cluster>,
        callers: &Arc<Callers>,
        instances: &Arc<Instances>,
        net: &Arc<Net>,
        monitor: &Arc<Monitor>,
        prometheus: PrometheusSettings,
    ) -> Arc<Operations> {
        let credentials = net.tls.as_ref().map(|tls| tls.credentials.clone());
        let operations = Arc::new(Operations {
            scraper: Scraper::new(credentials, instances.addresses),
            prometheus: Arc::new(Prometheus::new(prometheus.url)),
            query_file: QueryFile::new(prometheus.file, prometheus.queries),
            cluster: Arc::clone(cluster),
            callers: Arc::clone(callers),
            instances: Arc::clone(instances),
            net: Arc::clone(net),
            monitor: Arc::clone(monitor),
        });

        tasks.spawn_restarting("rollouts", &operations, |operations| async move {
            let run = |term| rollout_loop::run(Arc::clone(&operations), term);
            operations.cluster.raft.run_while_leader(run).await;
        });
        tasks.spawn_restarting("dormancy", &operations, |operations| async move {
            let run = |_| dormancy::run(Arc::clone(&operations));
            operations.cluster.raft.run_while_leader(run).await;
        });
        tasks.spawn_restarting("client-certificates", &operations, certificates::run);
        operations
    }
}
