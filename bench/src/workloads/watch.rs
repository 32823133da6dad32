//! Measures how long a change takes to reach all of a service's watchers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Trial;
use super::register::{TTL, register_all};
use crate::backends::Client;
use crate::error::{Error, Result};
use crate::fixtures::{Instance, pod_name};
use crate::watchers::{self, Watchers};

pub(crate) const LAST_WATCHER: &str = "median time to last watcher (ms)";
pub(crate) const CPU: &str = "server CPU per change (ms)";
pub(crate) const BYTES: &str = "update size per watcher (B)";
const WATCHERS_PER_CONNECTION: usize = 200;

/// The parameters of a measurement.
struct Case {
    name: String,
    change: Change,
    watchers: usize,
    instances: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Change {
    /// Changes the weights, then waits for all acks like a deploy script.
    Weights,
    /// Re-registers an instance with different metadata, without waiting for acks.
    Instance,
}

impl Change {
    /// Returns the delay between one change completing and the next starting.
    fn pause(self) -> Duration {
        match self {
            Change::Weights => Duration::from_millis(20),
            Change::Instance => Duration::from_millis(100),
        }
    }
}

pub(super) async fn run_weight_changes(mut trial: Trial<'_>) -> Result<()> {
    let watchers = trial.profile.watchers;
    let case = Case {
        name: format!("{watchers} watchers"),
        change: Change::Weights,
        watchers,
        instances: 2,
    };
    measure(&case, &mut trial).await
}

/// Measures instance changes with `factor` times the profile's watcher count.
pub(super) async fn run_instance_changes(mut trial: Trial<'_>, factor: usize) -> Result<()> {
    let watchers = trial.profile.watchers * factor;
    let case = Case {
        name: format!("{watchers} watchers"),
        change: Change::Instance,
        watchers,
        instances: 10,
    };
    measure(&case, &mut trial).await
}

async fn measure(case: &Case, trial: &mut Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let writer = cluster.connect(1).await?;
    let service = format!("watch-x{}", case.instances);
    let instances = (0..case.instances)
        .map(|number| Instance::for_service(&service, number).in_group(number % 2));
    register_all(&writer, instances, TTL).await?;

    let options = cluster.connection_options(case.watchers.div_ceil(WATCHERS_PER_CONNECTION));
    let client = cluster.connect_with(&options).await?;
    let memory_before = cluster.memory();
    let watchers = watchers::open(&client, "watcher", &service, case.watchers).await?;
    let mut changes = Changes {
        case,
        client: writer,
        service,
        watchers: Watchers::follow(watchers),
    };
    // The first change is an unmeasured warmup.
    changes.apply_and_time(1).await?;

    let cpu_before = cluster.cpu();
    let received_before = options.received.load(Relaxed);
    let mut propagation_ms = Vec::new();
    for number in 0..trial.profile.changes {
        sleep(case.change.pause()).await;
        propagation_ms.push(changes.apply_and_time(number + 2).await?);
    }

    let count = f64::from(trial.profile.changes);
    let cpu = cluster.cpu().saturating_sub(cpu_before).as_secs_f64() * 1e3;
    let received = (options.received.load(Relaxed) - received_before) as f64;
    let memory = cluster.memory().saturating_sub(memory_before) as f64;

    trial.record(&case.name, LAST_WATCHER, median(&mut propagation_ms));
    trial.record(&case.name, CPU, cpu / count);
    let watchers = case.watchers as f64;
    trial.record(&case.name, BYTES, received / count / watchers);
    trial.record(&case.name, "memory per watcher (B)", memory / watchers);
    Ok(())
}

/// Sorts `values` in place and returns the median.
pub(super) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

struct Changes<'a> {
    case: &'a Case,
    client: Arc<dyn Client>,
    service: String,
    watchers: Watchers,
}

impl Changes<'_> {
    /// Makes change `number`, counting from 1, and returns the milliseconds it took to reach every
    /// watcher. Weight changes also wait for all acks.
    async fn apply_and_time(&mut self, number: u32) -> Result<f64> {
        let case = self.case;
        let client = &self.client;
        let service = &self.service;
        let started_at = Instant::now();

        let propagation = async {
            self.watchers.wait_for_changes(number.into()).await?;
            Ok(started_at.elapsed().as_secs_f64() * 1e3)
        };
        let write = async {
            if case.change == Change::Instance {
                let mut instance = Instance::for_service(service, 0);
                instance.pod = pod_name(service, case.instances + number as usize);
                return client.register(0, &instance, TTL).await.map(drop);
            }
            let revision = client.shift(service, number).await?;
            match client.wait_for_acks(service, revision).await {
                Err(Error::Unsupported) => Ok(()),
                result => result,
            }
        };

        let (propagation_ms, ()) = tokio::try_join!(propagation, write)?;
        Ok(propagation_ms)
    }
}
