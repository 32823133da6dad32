//! What operators change, with the guards of each change, and the loop that runs rollouts.
//!
//! `Operations` has one method for each request. A handler decodes the request, calls the method
//! and encodes the response. So all protocols and the rollouts pass the same guards.

use std::sync::Arc;

use trimtab_rollout::Queries;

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
mod changes;
mod error_rate_guard;
mod inspect_metrics;
mod inspect_queries;
pub(crate) mod principal;
mod prometheus;
mod revocation;
mod rollback_target_guard;
mod rollout_loop;
mod rollouts;
pub mod scrape;
mod sources;
mod teardown_guard;

/// The handle of this part.
///
/// Admission has already authorized the method of a request. This part checks only which services a
/// deployer may change (`principal`).
#[derive(Debug)]
pub(crate) struct Operations {
    scraper: Arc<Scraper>,
    prometheus: Arc<Prometheus>,
    queries: Queries,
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
        let allows_loopback = net.listeners.has_only_local_instances(net.address);
        let operations = Arc::new(Operations {
            scraper: Scraper::new(credentials, allows_loopback),
            prometheus: Arc::new(Prometheus::new(prometheus.url)),
            queries: prometheus.queries,
            cluster: Arc::clone(cluster),
            callers: Arc::clone(callers),
            instances: Arc::clone(instances),
            net: Arc::clone(net),
            monitor: Arc::clone(monitor),
        });

        tasks.restarting("rollouts", &operations, |operations| async move {
            let run = |term| rollout_loop::run(Arc::clone(&operations), term);
            operations.cluster.raft.run_while_leader(run).await;
        });
        operations
    }
}
