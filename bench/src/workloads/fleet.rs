//! Measures how the number of services affects the time and CPU needed to report an outage.

mod callers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Trial;
use super::register::{CONNECTIONS, TTL};
use super::rollouts::measure_leader_cpu;
use crate::backends::{Client, Cluster};
use crate::error::{Error, Result};
use crate::fixtures::{Instance, service_name};

pub(crate) const DELAY: &str = "mean time from outage to webhook (s)";
pub(crate) const HEALTHY_CPU: &str = "leader CPU without outages (% of a core)";
pub(crate) const OUTAGE_CPU: &str = "leader CPU during outages (% of a core)";
const REPLICAS: usize = 3;
const INSTANCES_PER_SERVICE: usize = 10;
/// Registration concurrency during setup.
const SETUP_IN_FLIGHT: usize = 128;
/// The delay depends on when an outage starts relative to the next refresh, so average several.
const OUTAGES: usize = 10;
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// The service and arrival time of each firing alarm.
type Notifications = mpsc::UnboundedReceiver<(String, Instant)>;

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    for count in [OUTAGES, trial.profile.services] {
        measure(&mut trial, count).await?;
    }
    Ok(())
}

async fn measure(trial: &mut Trial<'_>, count: usize) -> Result<()> {
    let directory = trial.directory.join(count.to_string());
    fs::create_dir(&directory).map_err(Error::io("create a directory"))?;
    let mut tasks = JoinSet::new();
    let url_file = directory.join("webhook-url");
    let notifications = start_receiver(&mut tasks, &url_file).await?;
    let flags = vec![format!("--webhook-url-file={}", url_file.display())];
    let cluster = Cluster::start(trial.backend, REPLICAS, &directory, flags).await?;

    let services: Vec<String> = (0..count)
        .map(|number| service_name("fleet", number))
        .collect();
    register(&*cluster.connect(CONNECTIONS).await?, &services).await?;
    let failing = watch::Sender::new(BTreeSet::new());
    callers::start(&mut tasks, &cluster, &services, &failing).await?;

    // Warm up until a refresh has covered every service.
    let period = trial.profile.outage_period;
    sleep(period).await;
    let healthy_cpu = measure_leader_cpu(&cluster, 2 * period).await?;
    let (outage_cpu, delay) = tokio::try_join!(
        measure_leader_cpu(&cluster, 2 * period),
        measure_delay(&services, &failing, notifications, period),
    )?;
    if let Some(result) = tasks.try_join_next() {
        result.map_err(Error::other("join a task"))??;
    }

    let case = format!("{count} services");
    let mebibytes = cluster.memory() as f64 / (1024 * 1024 * REPLICAS) as f64;
    trial.record(&case, DELAY, delay.as_secs_f64());
    trial.record(&case, HEALTHY_CPU, healthy_cpu);
    trial.record(&case, OUTAGE_CPU, outage_cpu);
    trial.record(&case, "memory per replica (MiB)", mebibytes);
    Ok(())
}

/// Starts a webhook receiver, and writes its URL to `url_file`.
async fn start_receiver(tasks: &mut JoinSet<Result<()>>, url_file: &Path) -> Result<Notifications> {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .map_err(Error::io("listen for webhooks"))?;
    let address = listener
        .local_addr()
        .map_err(Error::io("listen for webhooks"))?;
    fs::write(url_file, format!("http://{address}/"))
        .map_err(Error::io("write the webhook URL"))?;

    let (sender, notifications) = mpsc::unbounded_channel();
    let receive = move |body: Bytes| {
        let event: Value = serde_json::from_slice(&body).unwrap_or_default();
        if event["type"] == "alarm.firing"
            && let Some(service) = event["data"]["service"].as_str()
        {
            // The channel is closed once the measurement is over.
            let _closed = sender.send((service.to_owned(), Instant::now()));
        }
        std::future::ready(())
    };
    let router: Router = Router::new().route("/", post(receive));
    tasks.spawn(async move {
        axum::serve(listener, router)
            .await
            .map_err(Error::io("receive webhooks"))
    });
    Ok(notifications)
}

async fn register(client: &dyn Client, services: &[String]) -> Result<()> {
    let register = |number: usize| async move {
        let service = &services[number / INSTANCES_PER_SERVICE];
        let instance = Instance::for_service(service, number);
        client.register(number, &instance, TTL).await.map(drop)
    };
    stream::iter(0..services.len() * INSTANCES_PER_SERVICE)
        .map(register)
        .buffer_unordered(SETUP_IN_FLIGHT)
        .try_collect()
        .await
}

/// Breaks [`OUTAGES`] services over `period`, and returns the mean time until each is reported.
async fn measure_delay(
    services: &[String],
    failing: &watch::Sender<BTreeSet<String>>,
    mut notifications: Notifications,
    period: Duration,
) -> Result<Duration> {
    let mut unreported = BTreeMap::new();
    for number in 0..OUTAGES {
        let service = &services[number * services.len() / OUTAGES];
        unreported.insert(service.clone(), Instant::now());
        failing.send_modify(|failing| {
            failing.insert(service.clone());
        });
        sleep(period / OUTAGES as u32).await;
    }

    let mut total = Duration::ZERO;
    while !unreported.is_empty() {
        let Ok(Some((service, at))) = timeout(WEBHOOK_TIMEOUT, notifications.recv()).await else {
            let what = format!("alarms for {} failing services", unreported.len());
            return Err(Error::Timeout(what, WEBHOOK_TIMEOUT));
        };
        if let Some(failed_at) = unreported.remove(&service) {
            total += at.duration_since(failed_at);
        }
    }
    Ok(total / OUTAGES as u32)
}
