//! Observability for operators: service and replica status, alarms, the timeline and the webhook.
//!
//! `Monitor` has one protocol-independent method per read-only request. `gather` collects facts
//! from the registry and the other replicas, `describe` turns them into a response, and `alarms`
//! decides which of them are problems.
//!
//! Alarms are recomputed for every status and never persisted. A background task refreshes the
//! status and diffs its alarms against the previous ones, which feeds the timeline and the webhook.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use trimtab_registry::name::ServiceName;
use trimtab_rollout::Controller;

use self::background::MonitorState;
use self::timeline::Timeline;
use self::webhook::http_request::Sender;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::instances::Instances;
use crate::net::Net;
use crate::tasks::{Supervisor, TaskFailures};

mod alarm_tracker;
pub(crate) mod alarms;
mod background;
mod caller_list;
mod certificates;
pub(crate) mod clients;
pub(crate) mod cluster_status;
mod describe;
mod describe_deploy;
pub(crate) mod describe_rollout;
mod gather;
mod history;
mod lagging_callers;
pub(crate) mod overview;
pub(crate) mod rollouts;
mod service_details;
mod service_health;
mod service_map;
mod sources;
mod stored_state;
pub mod timeline;
pub(crate) mod unsupported_settings;
mod wait_for_acks;
pub mod webhook;

/// Serves read-only requests and holds the in-memory state behind them.
#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) timeline: Arc<Timeline>,
    /// `None` if no webhook is configured.
    pub(crate) webhook: Option<Arc<Sender>>,
    /// Services with an error rate alarm, as of the latest status.
    pub(crate) failing: watch::Sender<Arc<BTreeSet<ServiceName>>>,
    /// Canary analysis state, maintained by the rollout loop. `None` unless this replica is the
    /// leader.
    pub(crate) analysis: Arc<Mutex<Option<Controller>>>,
    state: MonitorState,
    /// Ensures that only one service description is built at a time. Describing a large service
    /// takes milliseconds of CPU time, so concurrent requests could delay heartbeats between
    /// replicas.
    describe_lock: tokio::sync::Mutex<()>,
    /// A random ID that distinguishes replicas running on copies of the same data directory.
    process_id: u64,
    task_failures: Arc<TaskFailures>,
    cluster: Arc<Cluster>,
    callers: Arc<Callers>,
    instances: Arc<Instances>,
    net: Arc<Net>,
}

impl Monitor {
    pub(crate) fn start(
        tasks: &Supervisor,
        cluster: &Arc<Cluster>,
        callers: &Arc<Callers>,
        instances: &Arc<Instances>,
        net: &Arc<Net>,
        timeline: Arc<Timeline>,
        webhook: Option<Sender>,
    ) -> Arc<Monitor> {
        let monitor = Arc::new(Monitor {
            timeline,
            webhook: webhook.map(Arc::new),
            failing: watch::Sender::default(),
            analysis: Arc::default(),
            state: MonitorState::default(),
            describe_lock: tokio::sync::Mutex::default(),
            process_id: rand::random(),
            task_failures: Arc::clone(tasks.failures()),
            cluster: Arc::clone(cluster),
            callers: Arc::clone(callers),
            instances: Arc::clone(instances),
            net: Arc::clone(net),
        });

        tasks.spawn_restarting("monitor", &monitor, Monitor::monitor_services);
        tasks.spawn_restarting("load-history", &monitor, Monitor::record_load);
        tasks.spawn_restarting("certificate-log", &monitor, Monitor::log_certificate_alarms);
        tasks.spawn_restarting("webhook", &monitor, |monitor| async move {
            monitor
                .cluster
                .raft
                .run_while_leader(|_| webhook::run(&monitor))
                .await;
        });
        monitor
    }
}
