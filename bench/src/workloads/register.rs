//! Measures registration throughput.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::{Trial, format_replicas};
use crate::backends::{Client, Lease};
use crate::closed_loop::closed_loop;
use crate::error::Result;
use crate::fixtures::Instance;

pub(super) const CONNECTIONS: usize = 8;
/// Longer than a run, so that no lease expires.
pub(super) const TTL: Duration = Duration::from_secs(600);
const IN_FLIGHT: [usize; 3] = [1, 64, 512];
const WARMUP_IN_FLIGHT: usize = 64;
/// Concurrency for [`register_all`].
const SETUP_IN_FLIGHT: usize = 128;

pub(super) async fn run(mut trial: Trial<'_>, servers: usize) -> Result<()> {
    let cluster = trial.start(servers).await?;
    let client = cluster.connect(CONNECTIONS).await?;
    let duration = trial.profile.duration;

    let register_one = |prefix: String| {
        let client = client.clone();
        move |worker: usize, number: usize| {
            let client = client.clone();
            let instance = Instance::new(&prefix, number);
            async move { client.register(worker, &instance, TTL).await.map(drop) }
        }
    };
    closed_loop(
        &cluster,
        WARMUP_IN_FLIGHT,
        duration / 5,
        register_one("warm-up".to_owned()),
    )
    .await?;

    for in_flight in IN_FLIGHT {
        let request = register_one(format!("one-{in_flight}"));
        let result = closed_loop(&cluster, in_flight, duration, request).await?;
        let case = format!("{}, {in_flight} in flight", format_replicas(servers));
        trial.record_loop(&case, &result);
    }

    Ok(())
}

/// Registers instances as setup for other workloads.
pub(super) async fn register_all(
    client: &Arc<dyn Client>,
    instances: impl Iterator<Item = Instance> + Send,
    ttl: Duration,
) -> Result<Vec<Lease>> {
    stream::iter(instances.enumerate())
        .map(|(number, instance)| async move { client.register(number, &instance, ttl).await })
        .buffer_unordered(SETUP_IN_FLIGHT)
        .try_collect()
        .await
}
