//! Compares the server CPU cost of a weight change for xDS clients and Rust clients. Each client
//! has its own connection.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

use super::Trial;
use super::register::{TTL, register_all};
use super::watch::{BYTES, CPU, LAST_WATCHER, median};
use crate::backends::Cluster;
use crate::backends::trimtab::{XDS_ADDRESS, xds_watcher};
use crate::counting_channel::Channels;
use crate::error::Result;
use crate::fixtures::{Instance, PER_SERVICE};
use crate::watchers::{self, OPENING_MAX, Watchers};

const SERVICE: &str = "xds";
/// Delay after each change, per caller, so that ack processing is included in the measurement.
const PAUSE_PER_CALLER: Duration = Duration::from_micros(50);

/// The API that the callers use.
#[derive(Clone, Copy, PartialEq)]
enum CallerKind {
    Rust,
    Xds,
}

impl CallerKind {
    fn label(self) -> &'static str {
        match self {
            Self::Rust => "Rust clients",
            Self::Xds => "xDS clients",
        }
    }
}

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    measure(&mut trial, CallerKind::Rust).await?;
    measure(&mut trial, CallerKind::Xds).await
}

async fn measure(trial: &mut Trial<'_>, kind: CallerKind) -> Result<()> {
    let count = trial.profile.watchers / 2;
    let directory = trial.directory.join(kind.label());
    let cluster = Cluster::start(trial.backend, 1, &directory, Vec::new()).await?;
    let writer = cluster.connect(1).await?;
    let instances =
        (0..PER_SERVICE).map(|number| Instance::for_service(SERVICE, number).in_group(number % 2));
    register_all(&writer, instances, TTL).await?;
    writer.shift(SERVICE, 5_000).await?;

    let memory_before = cluster.memory();
    let mut options = cluster.connection_options(count);
    let watchers = if kind == CallerKind::Rust {
        let client = cluster.connect_with(&options).await?;
        watchers::open(&client, "caller", SERVICE, count).await?
    } else {
        options.addresses = vec![cluster.addresses_of(0)[XDS_ADDRESS]];
        let channels = Channels::open(&options).await?;
        let open =
            |index| xds_watcher::open(channels.get(index), format!("caller-{index}"), SERVICE);
        let opening = stream::iter(0..count).map(open);
        opening.buffer_unordered(OPENING_MAX).try_collect().await?
    };
    let mut watchers = Watchers::follow(watchers);
    let pause = PAUSE_PER_CALLER.mul_f64(count as f64);
    sleep(pause).await;

    let cpu_before = cluster.cpu();
    let received_before = options.received.load(Relaxed);
    let mut propagation_ms = Vec::new();
    for number in 1..=trial.profile.changes {
        let started_at = Instant::now();
        writer.shift(SERVICE, 5_000 + 100 * number).await?;
        watchers.wait_for_changes(number.into()).await?;
        propagation_ms.push(started_at.elapsed().as_secs_f64() * 1e3);
        sleep(pause).await;
    }

    let changes = f64::from(trial.profile.changes);
    let cpu = cluster.cpu().saturating_sub(cpu_before).as_secs_f64() * 1e3;
    let received = (options.received.load(Relaxed) - received_before) as f64;
    let memory = cluster.memory().saturating_sub(memory_before) as f64;

    let case = format!("{count} {}", kind.label());
    let count = count as f64;
    trial.record(&case, LAST_WATCHER, median(&mut propagation_ms));
    trial.record(&case, CPU, cpu / changes);
    trial.record(&case, BYTES, received / changes / count);
    trial.record(&case, "memory per caller (B)", memory / count);
    Ok(())
}
