//! Replaces every instance of a large, heavily watched service, and rolls traffic back halfway
//! through. Each caller has its own connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::Trial;
use super::register::{CONNECTIONS, TTL, register_all};
use crate::backends::{Client, Lease, TOTAL_BASIS_POINTS};
use crate::caller_runtime::CallerRuntime;
use crate::error::{Error, Result};
use crate::fixtures::Instance;
use crate::watchers::{self, Watchers};

pub(crate) const ROLLBACK: &str = "rollback propagation time (s)";
pub(crate) const SLOWEST: &str = "slowest replacement (s)";
const SERVICE: &str = "deploy";
/// Interval between instance replacements.
const REPLACEMENT_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let instances = trial.profile.fleet;
    let callers = trial.profile.watchers / 2;
    let cluster = trial.start(1).await?;
    let writer = cluster.connect(CONNECTIONS).await?;

    let old_instances = (0..instances).map(|number| Instance::for_service(SERVICE, number));
    let old_leases = register_all(&writer, old_instances, TTL).await?;
    let canary = Instance::for_service(SERVICE, 2 * instances).in_group(1);
    writer.register(0, &canary, TTL).await?;
    writer.shift(SERVICE, TOTAL_BASIS_POINTS / 2).await?;

    let mut options = cluster.connection_options(callers);
    options.pings = true;
    let runtime = CallerRuntime::start()?;
    let mut watchers = runtime
        .enter(async {
            let client = cluster.connect_with(&options).await?;
            let watchers = watchers::open(&client, "caller", SERVICE, callers).await?;
            Ok::<_, Error>(Watchers::follow(watchers))
        })
        .await?;

    let duration = REPLACEMENT_INTERVAL.mul_f64(instances as f64);
    let started_at = Instant::now();
    let replace = |(number, old)| replace(&writer, number, old, instances + number);
    let replacements = try_join_all(old_leases.iter().enumerate().map(replace));
    let rollback = async {
        sleep(duration / 2).await;
        // Latency is measured from the scheduled time to avoid coordinated omission.
        let revision = writer.shift(SERVICE, TOTAL_BASIS_POINTS).await?;
        watchers.wait_for_revision(revision).await?;
        Ok::<_, Error>(started_at.elapsed().saturating_sub(duration / 2))
    };
    let (replacement_times, rollback_time) = tokio::try_join!(replacements, rollback)?;

    let case = format!("{instances} instances, {callers} watchers");
    let slowest = replacement_times.into_iter().max().unwrap_or_default();
    trial.record(&case, ROLLBACK, rollback_time.as_secs_f64());
    trial.record(&case, SLOWEST, slowest.as_secs_f64());
    Ok(())
}

/// Performs one replacement in the deploy: registers instance `new_number`, then deregisters `old`.
///
/// Starts after a delay of `number` times [`REPLACEMENT_INTERVAL`]. Returns how long the
/// replacement took, excluding that delay.
async fn replace(
    writer: &Arc<dyn Client>,
    number: usize,
    old: &Lease,
    new_number: usize,
) -> Result<Duration> {
    let started_at = Instant::now();
    let wait = REPLACEMENT_INTERVAL.mul_f64(number as f64);
    sleep(wait).await;

    let new = Instance::for_service(SERVICE, new_number).in_group(1);
    writer.register(number, &new, TTL).await?;
    writer.deregister(number, old).await?;
    Ok(started_at.elapsed().saturating_sub(wait))
}
