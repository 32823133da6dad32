//! Measures the leader CPU that dependency tracking adds when each service calls ten others.
//!
//! The baseline sends the same load reports from callers that don't identify their own service.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use trimtab_proto::v1::Hello;

use super::{REPLICAS, Service, callers, measure_leader_cpu, register, start_cluster};
use crate::backends::Cluster;
use crate::counting_channel::Channels;
use crate::error::{Error, Result};
use crate::fixtures::group_name;
use crate::workloads::Trial;
use crate::workloads::register::CONNECTIONS;

pub(crate) const ADDED_CPU: &str = "added leader CPU (% of a core)";
const DEPENDENCIES: usize = 10;

/// Enough connections to stay under the per-connection stream limit.
const CHANNELS: usize = 10 * REPLICAS;

/// Whether callers tell the registry which service they are part of.
#[derive(Clone, Copy, PartialEq)]
enum CallerKind {
    Anonymous,
    Named,
}

pub(in crate::workloads) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let profile = trial.profile;
    let cluster = start_cluster(&trial).await?;
    let services: Vec<Service> = (0..profile.rollouts).map(Service::new).collect();
    register(&*cluster.connect(CONNECTIONS).await?, &services).await?;
    let channels = Channels::open(&cluster.connection_options(CHANNELS)).await?;

    let duration = profile.rollout_duration;
    let baseline_cpu = measure(
        &cluster,
        &channels,
        &services,
        CallerKind::Anonymous,
        duration,
    )
    .await?;
    let tracking_cpu = measure(&cluster, &channels, &services, CallerKind::Named, duration).await?;

    let case = format!("{} services", services.len());
    trial.record(
        &case,
        "leader CPU without dependencies (% of a core)",
        baseline_cpu,
    );
    trial.record(
        &case,
        "leader CPU with dependencies (% of a core)",
        tracking_cpu,
    );
    trial.record(&case, ADDED_CPU, tracking_cpu - baseline_cpu);
    Ok(())
}

/// Runs one caller per service, and returns the leader's CPU usage as a percentage of one core.
async fn measure(
    cluster: &Cluster<'_>,
    channels: &Channels,
    services: &[Service],
    kind: CallerKind,
    rollout_duration: Duration,
) -> Result<f64> {
    let is_named = kind == CallerKind::Named;
    let mut tasks = JoinSet::new();
    for (number, service) in services.iter().enumerate() {
        let part_of = match kind {
            CallerKind::Anonymous => String::new(),
            CallerKind::Named => format!("{}/{}", service.name, group_name(0)),
        };
        let hello = Hello {
            caller_id: format!("caller-{number}-{is_named}"),
            part_of,
            ..Hello::default()
        };
        let dependencies = services
            .iter()
            .cycle()
            .skip(number + 1)
            .take(DEPENDENCIES)
            .cloned()
            .collect();
        callers::start_one(&mut tasks, channels.get(number), hello, dependencies).await?;
    }

    let warmup = rollout_duration / 6;
    sleep(warmup).await;
    let cpu = measure_leader_cpu(cluster, rollout_duration / 3).await?;

    if let Some(result) = tasks.try_join_next() {
        result.map_err(Error::other("join a caller task"))??;
    }
    Ok(cpu)
}
