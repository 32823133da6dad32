//! The workloads. Each workload has its own module.

pub(crate) mod deploy;
pub(crate) mod expiry;
pub(crate) mod failover;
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
use crate::results::Results;

/// The metric for completed operations per second.
pub(crate) const RATE: &str = "rate, /s";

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
        description: "instances register: 1, 64 and 512 calls in flight, and 100 instances in a call",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(register::run(trial, 1)),
    },
    Workload {
        name: "register-3",
        description: "the same with 3 replicas",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(register::run(trial, 3)),
    },
    Workload {
        name: "lookup",
        description: "64 clients look up a service of 100 instances",
        backends: &["null", "trimtab", "trimtab-tls", "etcd"],
        run: |trial| Box::pin(lookup::run(trial)),
    },
    Workload {
        name: "keepalive",
        description: "leases are extended without pause",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(keepalive::run(trial, 1)),
    },
    Workload {
        name: "keepalive-3",
        description: "the same with 3 replicas",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(keepalive::run(trial, 3)),
    },
    Workload {
        name: "watch",
        description: "weights change: the time until the last of 10,000 watchers has the change",
        backends: ALL_BACKENDS,
        run: |trial| Box::pin(watch::weights(trial)),
    },
    Workload {
        name: "instance",
        description: "an instance changes, 100 ms after the last of 10,000 watchers had the last change",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(watch::instance(trial, 1)),
    },
    Workload {
        name: "instance-x10",
        description: "the same with 100,000 watchers",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(watch::instance(trial, 10)),
    },
    Workload {
        name: "xds",
        description: "weights change: server CPU for 5,000 xDS clients, and for as many callers with the crate",
        backends: &["trimtab"],
        run: |trial| Box::pin(xds::run(trial)),
    },
    Workload {
        name: "deploy",
        description: "1,000 instances are replaced in 10 s while 5,000 callers watch, with a rollback",
        backends: &["trimtab"],
        run: |trial| Box::pin(deploy::run(trial)),
    },
    Workload {
        name: "herd",
        description: "10,000 callers connect to 3 replicas in one second, while keepalives and writes go on",
        backends: &["trimtab-tls"],
        run: |trial| Box::pin(herd::run(trial)),
    },
    Workload {
        name: "learners",
        description: "the CPU time of the leader, without and with 10,000 callers on replicas without a vote",
        backends: &["trimtab"],
        run: |trial| Box::pin(learners::run(trial)),
    },
    Workload {
        name: "memory",
        description: "memory of an instance; time from a start after SIGKILL to the first correct answer",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(memory::run(trial)),
    },
    Workload {
        name: "expiry",
        description: "40 of 100 instances of each service send no more keepalives, while others go on",
        backends: &["trimtab", "etcd"],
        run: |trial| Box::pin(expiry::run(trial)),
    },
    Workload {
        name: "failover",
        description: "the leader of 3 replicas is killed, or stops: the time until writes succeed",
        backends: &["trimtab", "trimtab-tls", "etcd"],
        run: |trial| Box::pin(failover::run(trial)),
    },
    Workload {
        name: "reconnect",
        description: "the leader of 3 replicas is killed: the time until all of its watchers watch again",
        backends: &["trimtab", "trimtab-tls"],
        run: |trial| Box::pin(reconnect::run(trial)),
    },
    Workload {
        name: "pick",
        description: "the CPU time of a pick, and of a call through the balancer and over a tonic channel",
        backends: &["trimtab"],
        run: |trial| Box::pin(pick::run(trial)),
    },
    Workload {
        name: "rollouts",
        description: "1,000 rollouts bake while callers report: the CPU time of the leader of 3 replicas",
        backends: &["trimtab"],
        run: |trial| Box::pin(rollouts::run(trial)),
    },
    Workload {
        name: "dependencies",
        description: "1,000 services each call 10 others: the CPU time of the leader of 3 replicas",
        backends: &["trimtab"],
        run: |trial| Box::pin(rollouts::dependencies::run(trial)),
    },
    Workload {
        name: "long-windows",
        description: "the CPU time that the long windows of alarms add for 1,000 services",
        backends: &["trimtab"],
        run: |trial| Box::pin(long_windows::run(trial)),
    },
];

/// Formats a number of replicas: "1 replica", "3 replicas".
fn replicas(count: usize) -> String {
    format!("{count} replica{}", if count == 1 { "" } else { "s" })
}

/// A run of a workload with one backend.
pub(crate) struct Trial<'a> {
    pub(crate) workload: &'static str,
    pub(crate) backend: &'a dyn Backend,
    pub(crate) profile: &'a Profile,
    /// An empty directory for the data of the servers.
    pub(crate) directory: &'a Path,
    pub(crate) results: &'a mut Results,
}

impl<'a> Trial<'a> {
    pub(crate) async fn start(&self, servers: usize) -> Result<Cluster<'a>> {
        Cluster::start(self.backend, servers, self.directory).await
    }

    pub(crate) fn record(&mut self, case: &str, metric: &'static str, value: f64) {
        let key = [self.workload, self.backend.name()];
        self.results.add(key, case, metric, value);
    }

    /// Records the results of a closed loop. Each request had `each` operations.
    fn record_loop(&mut self, case: &str, done: &ClosedLoop, each: usize) {
        let rate = done.rate() * each as f64;
        let operations = done.requests as f64 * each as f64;
        let cpu = done.server_cpu.as_secs_f64() * 1e6 / operations.max(1.0);
        self.record(case, RATE, rate);
        self.record(case, "server CPU of each, us", cpu);
    }
}

/// The sizes of the workloads.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Profile {
    /// Number of runs of each workload with each backend.
    pub(crate) rounds: usize,
    /// The duration of a closed loop.
    pub(crate) duration: Duration,
    /// Number of leases in `keepalive`.
    pub(crate) leases: usize,
    pub(crate) watchers: usize,
    /// Number of changes that the watchers get.
    pub(crate) changes: u32,
    /// Number of instances that `deploy` replaces, and that send keepalives in `herd`.
    pub(crate) fleet: usize,
    /// Number of writes in each measurement of `learners`.
    pub(crate) writes: u32,
    /// Number of instances in `memory`.
    pub(crate) instances: usize,
    /// Number of leases that expire together in `expiry`.
    pub(crate) expiring: usize,
    /// TTL of the expiring leases. All of them must be registered before the first lease expires.
    pub(crate) expiring_ttl: Duration,
    /// Number of leader failures of each kind in `failover`.
    pub(crate) failovers: usize,
    /// Number of comparisons in `pick` between calls through the balancer and calls over a tonic
    /// channel.
    pub(crate) request_rounds: usize,
    pub(crate) rollouts: usize,
    /// The step time of the rollouts. Below 5 s, it is also the length of their intervals.
    pub(crate) rollout_step: Duration,
    /// How long the rollouts are measured. Each one stores a checkpoint once a minute.
    pub(crate) rollout_duration: Duration,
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
        }
    }

    /// Small sizes, to check only that each workload works.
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
        }
    }
}
