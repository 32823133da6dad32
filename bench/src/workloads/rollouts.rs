//! Measures the leader CPU that many concurrent rollouts add under the same traffic.

mod callers;
pub(crate) mod dependencies;

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;
use tonic::transport::Channel;
use trimtab_proto::v1::get_rollout_request::Key;
use trimtab_proto::v1::rollouts_client::RolloutsClient;
use trimtab_proto::v1::{
    GetRolloutRequest, GroupRef, RolloutPlan, RolloutState, StartRolloutRequest,
};

use super::Trial;
use super::register::{CONNECTIONS, TTL};
use crate::backends::{Client, Cluster};
use crate::counting_channel::Channels;
use crate::error::{Error, Result};
use crate::fixtures::{Instance, group_name, service_name};

pub(crate) const ADDED_CPU: &str = "added leader CPU (% of a core)";
pub(crate) const BASELINE_CPU: &str = "leader CPU without rollouts (% of a core)";
const REPLICAS: usize = 3;
const PER_GROUP: usize = 10;
/// Registration concurrency during setup.
const SETUP_IN_FLIGHT: usize = 128;
/// How long to wait for a rollout's first analysis results.
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(30);

/// A service with its control and canary instances.
#[derive(Clone, Debug)]
struct Service {
    name: String,
    groups: [Vec<Instance>; 2],
}

impl Service {
    fn new(number: usize) -> Self {
        let name = service_name("rollouts", number);
        let groups = [0, 1].map(|group| {
            let first = (2 * number + group) * PER_GROUP;
            let instance = |number| Instance::for_service(&name, number).in_group(group);
            (first..first + PER_GROUP).map(instance).collect()
        });
        Self { name, groups }
    }
}

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let profile = trial.profile;
    let cluster = start_cluster(&trial).await?;
    let services: Vec<Service> = (0..profile.rollouts).map(Service::new).collect();
    register(&*cluster.connect(CONNECTIONS).await?, &services).await?;
    // One connection to each replica.
    let channels = Channels::open(&cluster.connection_options(REPLICAS)).await?;
    let mut callers = callers::start(&channels, &services).await?;
    let mut client = RolloutsClient::new(channels.get(0));

    // Warm up until callers have their first views and every instance has request totals.
    sleep(profile.rollout_duration / 6).await;
    let baseline_cpu = measure_leader_cpu(&cluster, profile.rollout_duration).await?;

    for service in &services {
        start(&mut client, service, profile.rollout_step).await?;
    }
    wait_until_analyzed(&mut client, &services).await?;
    let rollout_cpu = measure_leader_cpu(&cluster, profile.rollout_duration).await?;
    wait_until_analyzed(&mut client, &services).await?;
    if let Some(result) = callers.try_join_next() {
        result.map_err(Error::other("join a caller task"))??;
    }

    let case = format!("{} rollouts", services.len());
    trial.record(&case, BASELINE_CPU, baseline_cpu);
    trial.record(&case, "leader CPU with rollouts (% of a core)", rollout_cpu);
    trial.record(&case, ADDED_CPU, rollout_cpu - baseline_cpu);
    Ok(())
}

/// Starts the replicas with a long election timeout.
///
/// Together, they can saturate a two-core machine. Raft messages then queue behind load reports,
/// since there's no TLS, and a change of leader would spoil the measurement.
async fn start_cluster<'a>(trial: &Trial<'a>) -> Result<Cluster<'a>> {
    let flags = vec!["--election-timeout=5s".to_owned()];
    Cluster::start(trial.backend, REPLICAS, trial.directory, flags).await
}

async fn register(client: &dyn Client, services: &[Service]) -> Result<()> {
    let register = |number: usize| async move {
        // Register the control first, since a service's first group receives all traffic.
        for instance in services[number].groups.iter().flatten() {
            client.register(number, instance, TTL).await?;
        }
        Ok(())
    };
    stream::iter(0..services.len())
        .map(register)
        .buffer_unordered(SETUP_IN_FLIGHT)
        .try_collect()
        .await
}

/// Starts a rollout at its bake step, which is the longest and most expensive to analyze.
async fn start(
    client: &mut RolloutsClient<Channel>,
    service: &Service,
    step_time: Duration,
) -> Result<()> {
    let request = StartRolloutRequest {
        canaries: vec![GroupRef {
            service: service.name.clone(),
            group: group_name(1),
        }],
        plan: Some(RolloutPlan {
            steps_basis_points: vec![5_000],
            step_time: step_time.try_into().ok(),
            ..RolloutPlan::default()
        }),
        ..StartRolloutRequest::default()
    };
    client
        .start_rollout(request)
        .await
        .map(drop)
        .map_err(Error::call("start a rollout"))
}

/// Waits until every rollout has analyzed some traffic. Fails if one isn't progressing, since that
/// would understate the cost.
async fn wait_until_analyzed(
    client: &mut RolloutsClient<Channel>,
    services: &[Service],
) -> Result<()> {
    for service in services {
        let started_at = Instant::now();
        while !is_analyzed(client, &service.name).await? {
            if started_at.elapsed() > ANALYSIS_TIMEOUT {
                let what = format!("canary analysis of {}", service.name);
                return Err(Error::Timeout(what, ANALYSIS_TIMEOUT));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

async fn is_analyzed(client: &mut RolloutsClient<Channel>, service: &str) -> Result<bool> {
    let key = Some(Key::Service(service.to_owned()));
    let response = client
        .get_rollout(GetRolloutRequest { key })
        .await
        .map_err(Error::call("get a rollout"))?;
    let rollout = response.into_inner().rollout.unwrap_or_default();
    if rollout.state() != RolloutState::Progressing {
        let state = rollout.state();
        let message = format!("the rollout of {service} is {state:?}: {}", rollout.message);
        return Err(Error::Other(message));
    }

    let mut analyses = rollout.targets.iter().flat_map(|target| &target.analysis);
    Ok(analyses.any(|analysis| analysis.canary_requests > 0))
}

/// Measures the leader's CPU usage over `duration`, as a percentage of one core.
pub(super) async fn measure_leader_cpu(cluster: &Cluster<'_>, duration: Duration) -> Result<f64> {
    let (leader, _) = cluster.leader().await?;
    let process = &cluster.servers[leader];
    let cpu_before = process.total_cpu()?;
    let started_at = Instant::now();
    sleep(duration).await;
    let cpu = process.total_cpu()?.saturating_sub(cpu_before);
    let percent = 100.0 * cpu.as_secs_f64() / started_at.elapsed().as_secs_f64();

    let (current_leader, _) = cluster.leader().await?;
    if current_leader != leader {
        let message = "the leader changed during the measurement";
        return Err(Error::Other(message.to_owned()));
    }
    Ok(percent)
}
