//! Measures lease renewal throughput.

use std::time::Instant;

use futures_util::future::try_join_all;
use tokio::task::JoinSet;

use super::register::{CONNECTIONS, TTL, register_all};
use super::{RATE, Trial, format_replicas};
use crate::backends::{Client, Cluster, KeepaliveStream, Lease};
use crate::error::{Error, Result};
use crate::fixtures::Instance;

pub(crate) const LOG_ENTRIES: &str = "log entries written";
/// Number of keepalive streams. Each stream represents a process.
const STREAMS: usize = 40;

pub(super) async fn run(mut trial: Trial<'_>, servers: usize) -> Result<()> {
    let cluster = trial.start(servers).await?;
    let client = cluster.connect(CONNECTIONS).await?;
    let instances = (0..trial.profile.leases).map(|number| Instance::new("keepalive", number));
    let leases = register_all(&client, instances, TTL).await?;
    let case = format_replicas(servers);
    let duration = trial.profile.duration;

    let streams = open(&*client, &leases, STREAMS).await?;
    let log_before = log_index(&cluster).await?;
    let cpu_before = cluster.cpu();
    let started_at = Instant::now();

    let mut tasks = JoinSet::new();
    for mut stream in streams {
        let leases_per_stream = leases.len().div_ceil(STREAMS);
        tasks.spawn(async move {
            let mut renewals = 0;
            while started_at.elapsed() < duration {
                stream.renew_all().await?;
                renewals += leases_per_stream;
            }
            Ok::<_, Error>(renewals)
        });
    }

    let mut renewals = 0;
    while let Some(result) = tasks.join_next().await {
        renewals += result.map_err(Error::other("join a keepalive task"))??;
    }

    let renewals = renewals as f64;
    trial.record(&case, RATE, renewals / started_at.elapsed().as_secs_f64());
    let cpu = cluster.cpu().saturating_sub(cpu_before).as_secs_f64();
    trial.record(&case, "server CPU per operation (us)", cpu * 1e6 / renewals);
    if let (Some(before), Some(after)) = (log_before, log_index(&cluster).await?) {
        trial.record(&case, LOG_ENTRIES, (after - before) as f64);
    }
    Ok(())
}

/// Returns the leader's log index, or `None` if the backend doesn't report one.
async fn log_index(cluster: &Cluster<'_>) -> Result<Option<u64>> {
    match cluster.leader().await {
        Ok((_, status)) => Ok(Some(status.log_index)),
        Err(Error::Unsupported) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens keepalive streams across all connections, splits `leases` among them and renews each lease
/// once.
pub(super) async fn open(
    client: &dyn Client,
    leases: &[Lease],
    streams: usize,
) -> Result<Vec<Box<dyn KeepaliveStream>>> {
    let parts = leases.chunks(leases.len().div_ceil(streams.max(1)));
    let opened = parts
        .enumerate()
        .map(|(number, part)| client.open_keepalives(number, part));
    let mut streams = try_join_all(opened).await?;
    try_join_all(streams.iter_mut().map(|stream| stream.renew_all())).await?;
    Ok(streams)
}
