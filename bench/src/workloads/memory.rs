//! Measures memory per registered instance, and how long a killed server takes to serve them all
//! again.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Trial;
use super::register::{CONNECTIONS, TTL, register_all};
use crate::backends::Cluster;
use crate::error::{Error, Result};
use crate::fixtures::{Instance, PER_SERVICE, service_name};

pub(crate) const PER_INSTANCE: &str = "memory per instance (B)";
pub(crate) const RESTART: &str = "restart time (s)";
/// Memory usage counts as stable once it changes by less than `STABLE_BYTES` over this period.
const STABLE_TIME: Duration = Duration::from_millis(500);
const STABLE_BYTES: u64 = 1 << 20;
const STABLE_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let mut cluster = trial.start(1).await?;
    let count = trial.profile.instances;
    let case = format!("{count} instances");

    let previous_bytes = wait_for_stable_memory(&cluster).await;
    let client = cluster.connect(CONNECTIONS).await?;
    let instances = (0..count).map(|number| Instance::new("memory", number));
    register_all(&client, instances, TTL).await?;
    let added_bytes = wait_for_stable_memory(&cluster)
        .await
        .saturating_sub(previous_bytes);
    // A crashed server reports zero memory, which would satisfy any bound.
    cluster.servers[0].check_running()?;
    trial.record(&case, PER_INSTANCE, added_bytes as f64 / count as f64);

    let last_service = service_name("memory", count / PER_SERVICE - 1);
    drop(client);
    cluster.servers[0].kill();
    let started_at = Instant::now();
    cluster.restart(0)?;
    while !has_all_instances(&cluster, &last_service).await {
        if started_at.elapsed() > RESTART_TIMEOUT {
            return Err(Error::Timeout(
                "the server to restart".to_owned(),
                RESTART_TIMEOUT,
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    trial.record(&case, RESTART, started_at.elapsed().as_secs_f64());
    Ok(())
}

async fn wait_for_stable_memory(cluster: &Cluster<'_>) -> u64 {
    let started_at = Instant::now();
    let mut previous_bytes = cluster.memory();
    loop {
        sleep(STABLE_TIME).await;
        let current_bytes = cluster.memory();
        if current_bytes.abs_diff(previous_bytes) < STABLE_BYTES
            || started_at.elapsed() > STABLE_TIMEOUT
        {
            return current_bytes;
        }
        previous_bytes = current_bytes;
    }
}

async fn has_all_instances(cluster: &Cluster<'_>, service: &str) -> bool {
    let lookup = async {
        cluster
            .connect(1)
            .await?
            .lookup(0, service)
            .await?
            .instance_count()
    };
    lookup.await.is_ok_and(|count| count == PER_SERVICE)
}
