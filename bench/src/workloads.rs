//! The list of workloads and their sizes.
//!
//! Each workload receives a [`Trial`], starts the cluster it needs and records its measurements.
//! `bounds.rs` looks results up by their case and metric labels, so the two must be kept in sync.

pub(crate) mod deploy;
pub(crate) mod expiry;
pub(crate) mod failover;
pub(crate) mod fleet;
pub(crate) mod herd;
pub(crate) mod keepalive;
pub(crate) mod learners;
pub(crate) mod long_windows;
pub(crate) mod lookup;
pub(crate) mod memory;
pub(crate) mod pick;
pub(crate) mod reconnect;
pub(crate) mod register;
pub(crate) mod rollouts;
pub(crate) mod watch;
pub(crate) mod xds;

use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;

use crate::backends::{Backend, Cluster};
use crate::closed_loop::ClosedLoop;
use crate::error::Result;
use crate::results::{Results, RowKey};

/// The metric for completed operations per second.
pub(crate) const RATE: &str = "throughput (ops/s)";

/// A workload, and the backends that it measures.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) backends: &'static [&'static str],
    pub(crate) run: for<'a> fn(Trial<'a>) -> BoxFuture<'a, Result<()>>,
}

const ALL_BACKENDS: &[&str] = &["null", "trimtab", "etcd"];

/// All workloads, in the order in which they run.
pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "register",
        description: "registration throughput at 1, 64 and 512 concurrent requests",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(register::run(trial, 1)),
    },
    Workload {
        name: "register-3",
        description: "registration throughput with 3 replicas",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(register::run(trial, 3)),
    },
    Workload {
        name: "lookup",
        description: "lookup throughput for a 100-instance service with 64 clients",
        backends: &["null", "trimtab", "trimtab-tls", "etcd"],
        run: |trial| Box::pin(lookup::run(trial)),
    },
    Workload {
        name: "keepalive",
        description: "lease renewal throughput",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(keepalive::run(trial, 1)),
    },
    Workload {
        name: "keepalive-3",
        description: "lease renewal throughput with 3 replicas",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(keepalive::run(trial, 3)),
    },
    Workload {
        name: "watch",
        description: "time for a weight change to reach 10,000 watchers",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(watch::run_weight_changes(trial)),
    },
    Workload {
        name: "instance",
        description: "time for an instance change to reach 10,000 watchers, with 100 ms between changes",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(watch::run_instance_changes(trial, 1)),
    },
    Workload {
        name: "instance-x10",
        description: "time for an instance change to reach 100,000 watchers",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(watch::run_instance_changes(trial, 10)),
    },
    Workload {
        name: "xds",
        description: "server CPU per weight change for 5,000 xDS clients vs. 5,000 Rust clients",
        backends: &["trimtab"],
        run: |trial| Box::pin(xds::run(trial)),
    },
    Workload {
        name: "deploy",
        description: "rollback latency for 5,000 callers while 1,000 instances are replaced in 10 s",
        backends: &["trimtab"],
        run: |trial| Box::pin(deploy::run(trial)),
    },
    Workload {
        name: "herd",
        description: "impact on keepalives and writes when 10,000 callers connect to 3 replicas in 1 s",
        backends: &["trimtab-tls"],
        run: |trial| Box::pin(herd::run(trial)),
    },
    Workload {
        name: "learners",
        description: "leader CPU with and without 10,000 callers on learners",
        backends: &["trimtab"],
        run: |trial| Box::pin(learners::run(trial)),
    },
    Workload {
        name: "memory",
        description: "memory per instance, and time to serve a correct lookup when restarted after SIGKILL",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(memory::run(trial)),
    },
    Workload {
        name: "expiry",
        description: "removal time and request latency when 40% of each service's leases expire",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(expiry::run(trial)),
    },
    Workload {
        name: "failover",
        description: "time until writes resume after the leader of 3 replicas is killed or frozen",
        backends: &["trimtab", "trimtab-tls", "etcd"],
        run: |trial| Box::pin(failover::run(trial)),
    },
    Workload {
        name: "reconnect",
        description: "time for watchers to reconnect after the leader of 3 replicas is killed",
        backends: &["trimtab", "trimtab-tls"],
        run: |trial| Box::pin(reconnect::run(trial)),
    },
    Workload {
        name: "pick",
        description: "client CPU per pick, and per request with the balancer vs. a tonic channel",
        backends: &["trimtab"],
        run: |trial| Box::pin(pick::run(trial)),
    },
    Workload {
        name: "rollouts",
        description: "leader CPU for 1,000 concurrent rollouts on 3 replicas",
        backends: &["trimtab"],
        run: |trial| Box::pin(rollouts::run(trial)),
    },
    Workload {
        name: "dependencies",
        description: "leader CPU for 1,000 services with 10 dependencies each on 3 replicas",
        backends: &["trimtab"],
        run: |trial| Box::pin(rollouts::dependencies::run(trial)),
    },
    Workload {
        name: "long-windows",
        description: "CPU overhead of long alarm windows for 1,000 services",
        backends: &["trimtab"],
        run: |trial| Box::pin(long_windows::run(trial)),
    },
    Workload {
        name: "fleet",
        description: "time from an outage to its webhook, and leader CPU, with 10 and 10,000 services",
        backends: &["trimtab"],
        run: |trial| Box::pin(fleet::run(trial)),
    },
];

/// Formats a number of replicas: "1 replica", "3 replicas".
fn format_replicas(count: usize) -> String {
    format!("{count} replica{}", if count == 1 { "" } else { "s" })
}

/// A run of a workload with one backend.
pub(crate) struct Trial<'a> {
    pub(crate) workload: &'static str,
    pub(crate) backend: &'a dyn Backend,
    pub(crate) profile: &'a Profile,
    /// An empty directory for server data.
    pub(crate) directory: &'a Path,
    pub(crate) results: &'a mut Results,
}

impl<'a> Trial<'a> {
    pub(crate) async fn start(&self, servers: usize) -> Result<Cluster<'a>> {
        Cluster::start(self.backend, servers, self.directory, Vec::new()).await
    }

    pub(crate) fn record(&mut self, case: &str, metric: &'static str, value: f64) {
        let key = RowKey {
            workload: self.workload,
            case,
            metric,
        };
        self.results.add(self.backend.name(), key, value);
    }

    /// Records throughput and server CPU per operation for a closed loop.
    fn record_loop(&mut self, case: &str, result: &ClosedLoop) {
        let operations = result.requests as f64;
        let cpu = result.server_cpu.as_secs_f64() * 1e6 / operations.max(1.0);
        self.record(case, RATE, result.rate());
        self.record(case, "server CPU per operation (us)", cpu);
    }
}

/// Workload sizes and durations.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Profile {
    /// Number of runs per workload and backend.
    pub(crate) rounds: usize,
    /// How long each closed loop runs.
    pub(crate) duration: Duration,
    /// Number of leases in `keepalive`.
    pub(crate) leases: usize,
    pub(crate) watchers: usize,
    /// Number of changes sent to watchers.
    pub(crate) changes: u32,
    /// Number of instances replaced in `deploy` and kept alive in `herd`.
    pub(crate) fleet: usize,
    /// Number of writes per measurement in `learners`.
    pub(crate) writes: u32,
    /// Number of instances in `memory`.
    pub(crate) instances: usize,
    /// Number of leases that expire together in `expiry`.
    pub(crate) expiring: usize,
    /// TTL of the expiring leases, which must be longer than it takes to register them all.
    pub(crate) expiring_ttl: Duration,
    /// Number of leader failures of each kind in `failover`.
    pub(crate) failovers: usize,
    /// Number of samples per case in `pick`.
    pub(crate) request_rounds: usize,
    pub(crate) rollouts: usize,
    /// Rollout step duration. If it's under 5 s, it also sets the analysis interval.
    pub(crate) rollout_step: Duration,
    /// How long to measure rollouts, each of which writes a checkpoint once a minute.
    pub(crate) rollout_duration: Duration,
    /// Number of services in the larger registry in `fleet`.
    pub(crate) services: usize,
    /// The time over which outages are spread in `fleet`. To avoid bias, it should be the interval
    /// between status refreshes for that many services.
    pub(crate) outage_period: Duration,
}

impl Profile {
    pub(crate) fn full() -> Self {
        Self {
            rounds: 3,
            duration: Duration::from_secs(1),
            leases: 20_000,
            watchers: 10_000,
            changes: 20,
            fleet: 1_000,
            writes: 1_000,
            instances: 100_000,
            expiring: 10_000,
            expiring_ttl: Duration::from_secs(12),
            failovers: 5,
            request_rounds: 50,
            rollouts: 1_000,
            rollout_step: Duration::from_secs(60),
            rollout_duration: Duration::from_secs(60),
            services: 10_000,
            outage_period: Duration::from_secs(20),
        }
    }

    /// Returns a small profile for smoke tests.
    pub(crate) fn quick() -> Self {
        Self {
            rounds: 1,
            duration: Duration::from_millis(200),
            leases: 500,
            watchers: 100,
            changes: 3,
            fleet: 20,
            writes: 10,
            instances: 2_000,
            expiring: 200,
            expiring_ttl: Duration::from_secs(4),
            failovers: 1,
            request_rounds: 2,
            rollouts: 10,
            rollout_step: Duration::from_secs(1),
            rollout_duration: Duration::from_millis(300),
            services: 100,
            outage_period: Duration::from_secs(1),
        }
    }
}
