//! Measures the leader CPU that dependency tracking adds when each service calls ten others.
//!
//! The baseline sends the same load reports from callers that don't identify their own service.

use tokio::task::JoinSet;
use tokio::time::sleep;
use trimtab_proto::v1::Hello;

use super::{REPLICAS, Service, callers, measure_leader_cpu, register};
use crate::counting_channel::Channels;
use crate::error::{Error, Result};
use crate::fixtures::group_name;
use crate::workloads::Trial;
use crate::workloads::register::CONNECTIONS;

pub(crate) const ADDED_CPU: &str = "added leader CPU (% of a core)";
const DEPENDENCIES: usize = 10;

/// Enough connections to stay under the per-connection stream limit.
const CHANNELS: usize = 10 * REPLICAS;

pub(in crate::workloads) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let profile = trial.profile;
    let cluster = trial.start(REPLICAS).await?;
    let services: Vec<Service> = (0..profile.rollouts).map(Service::new).collect();
    register(&*cluster.connect(CONNECTIONS).await?, &services).await?;
    let channels = Channels::open(&cluster.connection_options(CHANNELS)).await?;
    let mut cpu = [0.0; 2];
    for (is_named, cpu) in [false, true].into_iter().zip(&mut cpu) {
        let mut tasks = JoinSet::new();
        for (number, service) in services.iter().enumerate() {
            let hello = Hello {
                caller_id: format!("caller-{number}-{is_named}"),
                part_of: String::from_iter(
                    is_named.then(|| format!("{}/{}", service.name, group_name(0))),
                ),
                ..Hello::default()
            };
            let dependencies = services
                .iter()
                .cycle()
                .skip(number + 1)
                .take(DEPENDENCIES)
                .cloned();
            callers::start_one(
                &mut tasks,
                channels.get(number),
                hello,
                dependencies.collect(),
            )
            .await?;
        }
        sleep(profile.rollout_duration / 6).await;
        *cpu = measure_leader_cpu(&cluster, profile.rollout_duration / 3).await?;
        if let Some(result) = tasks.try_join_next() {
            result.map_err(Error::other("join a caller task"))??;
        }
    }
    let case = format!("{} services", services.len());
    trial.record(
        &case,
        "leader CPU without dependencies (% of a core)",
        cpu[0],
    );
    trial.record(&case, "leader CPU with dependencies (% of a core)", cpu[1]);
    trial.record(&case, ADDED_CPU, cpu[1] - cpu[0]);
    Ok(())
}
