//! Measures how quickly a mass lease expiry completes and how it affects other clients' latency.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{TryStreamExt, stream};
use tokio::time::{sleep, sleep_until};

use super::register::{CONNECTIONS, TTL, register_all};
use super::{Trial, keepalive};
use crate::backends::Client;
use crate::background_load::BackgroundLoad;
use crate::error::{Error, Result};
use crate::fixtures::{Instance, PER_SERVICE, service_name};

pub(crate) const REMOVED: &str = "removal delay after TTL (s)";
pub(crate) const LOOKUP_BEFORE: &str = "lookup p99 before expiry (ms)";
pub(crate) const LOOKUP_DURING: &str = "lookup p99 during expiry (ms)";
pub(crate) const REGISTER_BEFORE: &str = "registration p99 before expiry (ms)";
pub(crate) const REGISTER_DURING: &str = "registration p99 during expiry (ms)";
/// Expiring instances per 100-instance service, kept below the 50% that triggers mass-expiry
/// protection.
const EXPIRING_PER_SERVICE: usize = 40;
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of services to poll at a time. Under load, looking up every service in turn takes longer
/// than the removal that's being timed.
const POLLERS: usize = 8;
/// How long to measure latency before the leases expire, and the minimum for measuring it
/// afterward. Over a much shorter window, the p99 is just the single worst stall.
const LATENCY_WINDOW: Duration = Duration::from_secs(1);
/// Number of background clients of each type (registration and lookup).
const BACKGROUND_CLIENTS: usize = 8;
const STREAMS: usize = 40;

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let client = cluster.connect(CONNECTIONS).await?;
    let ttl = trial.profile.expiring_ttl;
    let services = trial.profile.expiring / EXPIRING_PER_SERVICE;
    let instances = |numbers: std::ops::Range<usize>| {
        (0..services).flat_map(move |service| {
            let name = service_name("expiry", service);
            let numbers = numbers.clone();
            // Each instance has its own address.
            numbers.map(move |number| Instance::for_service(&name, service * PER_SERVICE + number))
        })
    };

    let live_instances = instances(EXPIRING_PER_SERVICE..PER_SERVICE);
    let live_leases = register_all(&client, live_instances, TTL).await?;
    let _live_streams = keepalive::open(&*client, &live_leases, STREAMS).await?;
    let expiring_leases = register_all(&client, instances(0..EXPIRING_PER_SERVICE), ttl).await?;
    // Renew these leases once, then leave their streams open and idle until the TTL runs out.
    // Closing the streams would make the registry check the leases early.
    let _expiring_streams = keepalive::open(&*client, &expiring_leases, STREAMS).await?;
    let expires_at = Instant::now() + ttl;

    let mut background = BackgroundLoad::default();
    for number in 0..BACKGROUND_CLIENTS {
        spawn_background_clients(&mut background, &client, services + number);
    }

    let baseline_start = expires_at.checked_sub(LATENCY_WINDOW).unwrap_or(expires_at);
    sleep_until(baseline_start.into()).await;
    // Discard the warmup samples.
    background.take_p99();

    // Poll during the baseline too, so that both phases see the same lookup load.
    let baseline = async {
        sleep_until(expires_at.into()).await;
        Ok(background.take_p99())
    };
    let removal = wait_for_removal(&*client, services, expires_at);
    let (before, removal_delay) = tokio::try_join!(baseline, removal)?;
    sleep_until((expires_at + LATENCY_WINDOW).into()).await;
    let during = background.take_p99();

    let case = format!("{} expiring leases", expiring_leases.len());
    trial.record(&case, REMOVED, removal_delay.as_secs_f64());
    for (latencies, name, metric) in [
        (&before, "lookup", LOOKUP_BEFORE),
        (&during, "lookup", LOOKUP_DURING),
        (&before, "registration", REGISTER_BEFORE),
        (&during, "registration", REGISTER_DURING),
    ] {
        if let Some(&p99) = latencies.get(name) {
            trial.record(&case, metric, p99);
        }
    }
    Ok(())
}

fn spawn_background_clients(
    background: &mut BackgroundLoad,
    client: &Arc<dyn Client>,
    number: usize,
) {
    let service = format!("others-{number}");
    let writer = client.clone();
    let name = service.clone();
    background.repeat("registration", POLL_INTERVAL, move |request| {
        let client = writer.clone();
        let instance = Instance::for_service(&name, number * PER_SERVICE + request % PER_SERVICE);
        async move {
            let _failed = client.register(1, &instance, TTL).await;
        }
    });

    let client = client.clone();
    background.repeat("lookup", POLL_INTERVAL, move |_| {
        let client = client.clone();
        let service = service.clone();
        async move {
            let _failed = client.lookup(2, &service).await;
        }
    });
}

/// Waits until only live instances remain in every service. Returns the time since `expires_at`.
async fn wait_for_removal(
    client: &dyn Client,
    services: usize,
    expires_at: Instant,
) -> Result<Duration> {
    let live_instances = PER_SERVICE - EXPIRING_PER_SERVICE;
    let poll = async |service| {
        let service = service_name("expiry", service);
        while client.lookup(0, &service).await?.instance_count()? > live_instances {
            if expires_at.elapsed() > REMOVAL_TIMEOUT {
                let what = format!("instances of {service} to expire");
                return Err(Error::Timeout(what, REMOVAL_TIMEOUT));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };

    stream::iter((0..services).map(Ok))
        .try_for_each_concurrent(POLLERS, poll)
        .await?;
    Ok(expires_at.elapsed())
}
