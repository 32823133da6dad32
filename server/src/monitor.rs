//! What operators see: the status of services and replicas, alarms, the timeline, and the webhook.
//!
//! `Monitor` has one method for each request that only reads. It knows no protocol.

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

/// Answers the requests that only read, and holds what a replica records for them.
#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) timeline: Arc<Timeline>,
    /// `None`: the replica has no webhook.
    pub(crate) webhook: Option<Arc<Sender>>,
    /// The services with an alarm about failed calls, as of the last status.
    pub(crate) failing: watch::Sender<Arc<BTreeSet<ServiceName>>>,
    /// The analysis of the rollouts, while this replica leads. The loop of rollouts updates it.
    pub(crate) analysis: Arc<Mutex<Option<Controller>>>,
    state: MonitorState,
    /// Held while a service is described. The description of a large service takes milliseconds,
    /// and many at a time would delay the heartbeats between replicas.
    describe_lock: tokio::sync::Mutex<()>,
    /// A random id. Replicas that run on copies of one data directory differ only in it.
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

        tasks.restarting("monitor", &monitor, Monitor::monitor_services);
        tasks.restarting("load-history", &monitor, Monitor::record_load);
        tasks.restarting("certificate-log", &monitor, Monitor::log_certificate_alarms);
        tasks.restarting("webhook", &monitor, |monitor| async move {
            monitor
                .cluster
                .raft
                .run_while_leader(|_| webhook::run(&monitor))
                .await;
        });
        monitor
    }
}
