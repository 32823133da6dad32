//! Thundering herd: many callers connect to three replicas within a second, while instances
//! register and send keepalives.
//!
//! The callers don't use the client crate, because thousands of clients in one process would starve
//! each other and time out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::register::{CONNECTIONS, TTL, register_all};
use super::{Trial, keepalive};
use crate::backends::trimtab::client::TrimtabClient;
use crate::backends::{Client, KeepaliveStream, Watcher};
use crate::caller_runtime::CallerRuntime;
use crate::counting_channel::ConnectionOptions;
use crate::error::{Error, Result};
use crate::fixtures::{Instance, PER_SERVICE, service_name};

const CONNECTED: &str = "time to connect all callers (s)";
pub(crate) const ELECTIONS: &str = "elections";
pub(crate) const REMOVED: &str = "live instances removed";
pub(crate) const SLOWEST_WRITE: &str = "slowest write (s)";
const REPLICAS: usize = 3;
/// The window over which callers start connecting.
const ARRIVAL_WINDOW: Duration = Duration::from_secs(1);
/// Maximum reconnect backoff, matching the client crate.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const RETRIES_MAX: usize = 10;
/// The shortest TTL that Trimtab allows.
const LIVE_TTL: Duration = Duration::from_secs(3);
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The service that the callers watch.
const SERVICE: &str = "herd";
const SERVICE_INSTANCES: usize = 10;
/// Number of distinct caller certificates. Several are needed because quotas are per identity.
const IDENTITIES: usize = 10;

/// A caller that has received its first view.
struct Caller {
    /// Keeps the watch open.
    _watcher: Box<dyn Watcher>,
    failed_attempts: usize,
}

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let callers = trial.profile.watchers;
    let live_instances = trial.profile.fleet;
    let cluster = trial.start(REPLICAS).await?;

    let certificates = (0..IDENTITIES)
        .map(|number| {
            let caller = service_name("caller", number);
            trial.backend.service_certificate(&caller)
        })
        .collect::<Result<Vec<_>>>()?;
    let addresses = cluster.addresses();
    let herd = (0..callers)
        .map(|number| ConnectionOptions {
            addresses: vec![addresses[number % REPLICAS]],
            connections: 1,
            pings: true,
            tls: certificates[number % IDENTITIES].clone(),
            ..ConnectionOptions::default()
        })
        .collect();
    let runtime = CallerRuntime::start()?;

    let client = cluster.connect(CONNECTIONS).await?;
    let watched_instances =
        (0..SERVICE_INSTANCES).map(|number| Instance::for_service(SERVICE, number));
    register_all(&client, watched_instances, TTL).await?;
    let instances = (0..live_instances).map(|number| Instance::new("live", number));
    let leases = register_all(&client, instances, LIVE_TTL).await?;
    let streams = keepalive::open(&*client, &leases, CONNECTIONS).await?;
    let mut keepalives: JoinSet<()> = streams.into_iter().map(keep_alive).collect();
    let (_, before) = cluster.leader().await?;

    let cpu_before = cluster.cpu();
    let started_at = Instant::now();
    let mut slowest_write = Duration::ZERO;
    let measure = async {
        let connected_callers = runtime.enter(connect(herd)).await?;
        let connect_time = started_at.elapsed();
        let cpu_connected = cluster.cpu();
        // Wait a full TTL so that any lease that missed its keepalives has time to expire.
        sleep(LIVE_TTL).await;
        Ok::<_, Error>((connected_callers, connect_time, cpu_connected))
    };
    let (connected_callers, connect_time, cpu_connected) = tokio::select! {
        measured = measure => measured?,
        error = write_until_error(&client, &mut slowest_write) => return Err(error),
    };
    let steady_state_cpu = cluster.cpu().saturating_sub(cpu_connected);

    let mut remaining_instances = 0;
    for number in 0..live_instances.div_ceil(PER_SERVICE) {
        let service = service_name("live", number);
        remaining_instances += client.lookup(0, &service).await?.instance_count()?;
    }
    keepalives.abort_all();
    let (_, after) = cluster.leader().await?;

    let failed_attempts: usize = connected_callers
        .iter()
        .map(|caller| caller.failed_attempts)
        .sum();
    let case = format!("{callers} callers");
    trial.record(&case, CONNECTED, connect_time.as_secs_f64());
    trial.record(&case, "failed attempts", failed_attempts as f64);
    trial.record(&case, ELECTIONS, (after.term - before.term) as f64);
    trial.record(
        &case,
        REMOVED,
        (live_instances - remaining_instances) as f64,
    );
    trial.record(&case, SLOWEST_WRITE, slowest_write.as_secs_f64());
    let cpu = cpu_connected.saturating_sub(cpu_before).as_secs_f64() * 1e6;
    trial.record(&case, "server CPU per operation (us)", cpu / callers as f64);
    let percent = 100.0 * steady_state_cpu.div_duration_f64(LIVE_TTL);
    trial.record(&case, "server CPU once connected (% of a core)", percent);
    Ok(())
}

/// Sends keepalives as often as the client crate does, until a lease is lost.
async fn keep_alive(mut stream: Box<dyn KeepaliveStream>) {
    while stream.renew_all().await.is_ok() {
        sleep(LIVE_TTL / 3).await;
    }
}

/// Registers instances sequentially, rotating through the replicas, until a registration fails.
async fn write_until_error(client: &Arc<dyn Client>, slowest: &mut Duration) -> Error {
    let mut number = 0;
    loop {
        let started_at = Instant::now();
        let instance = Instance::new("written", number);
        if let Err(error) = client.register(number, &instance, TTL).await {
            return error;
        }
        *slowest = started_at.elapsed().max(*slowest);
        number += 1;
        sleep(WRITE_INTERVAL).await;
    }
}

/// Connects every caller and waits for its first view.
async fn connect(herd: Vec<ConnectionOptions>) -> Result<Vec<Caller>> {
    let started_at = tokio::time::Instant::now();
    let count = herd.len();
    let tasks = herd.into_iter().enumerate().map(|(number, options)| {
        let start = started_at + ARRIVAL_WINDOW.mul_f64(number as f64 / count as f64);
        tokio::spawn(async move {
            sleep_until(start).await;
            watch(&options, format!("caller-{number}")).await
        })
    });

    let results = try_join_all(tasks)
        .await
        .map_err(Error::other("join a caller task"))?;
    results.into_iter().collect()
}

/// Opens a watch, retrying up to [`RETRIES_MAX`] times.
async fn watch(options: &ConnectionOptions, name: String) -> Result<Caller> {
    let mut failed_attempts = 0;
    loop {
        let attempt = async {
            let client = TrimtabClient::connect(options).await?;
            client.watch(0, name.clone(), SERVICE).await
        };
        match attempt.await {
            Ok(watcher) => {
                return Ok(Caller {
                    _watcher: watcher,
                    failed_attempts,
                });
            }
            Err(error) if failed_attempts == RETRIES_MAX => return Err(error),
            Err(_) => failed_attempts += 1,
        }
        sleep(RETRY_DELAY_MAX.mul_f64(rand::random())).await;
    }
}
