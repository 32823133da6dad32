//! Changes a service. Measures the time until the last of many watchers receives the change.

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

pub(crate) const LAST_WATCHER: &str = "last watcher, median, ms";
pub(crate) const CPU: &str = "server CPU of a change, ms";
pub(crate) const BYTES: &str = "bytes of a watcher and change, B";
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
    /// The weights change. The next change waits for all acks, as a deploy script does.
    Weights,
    /// An instance registers again, with other metadata. The next change does not wait for acks.
    Instance,
}

impl Change {
    /// The time from the end of a change to the next one.
    fn pause(self) -> Duration {
        match self {
            Change::Weights => Duration::from_millis(20),
            Change::Instance => Duration::from_millis(100),
        }
    }
}

pub(super) async fn weights(mut trial: Trial<'_>) -> Result<()> {
    let watchers = trial.profile.watchers;
    let case = Case {
        name: format!("{watchers} watchers"),
        change: Change::Weights,
        watchers,
        instances: 2,
    };
    measure(&case, &mut trial).await
}

/// `factor` multiplies the number of watchers of the profile.
pub(super) async fn instance(mut trial: Trial<'_>, factor: usize) -> Result<()> {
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
    // The first change is a warm-up. It is not measured.
    changes.make(1).await?;

    let (cpu_before, received_before) = (cluster.cpu(), options.received.load(Relaxed));
    let mut last_watcher = Vec::new();
    for number in 0..trial.profile.changes {
        sleep(case.change.pause()).await;
        last_watcher.push(changes.make(number + 2).await?);
    }
    let count = f64::from(trial.profile.changes);
    let cpu = cluster.cpu().saturating_sub(cpu_before).as_secs_f64() * 1e3;
    let received = (options.received.load(Relaxed) - received_before) as f64;
    let memory = cluster.memory();
    let memory = memory.saturating_sub(memory_before) as f64;
    trial.record(&case.name, LAST_WATCHER, median(&mut last_watcher));
    trial.record(&case.name, CPU, cpu / count);
    let watchers = case.watchers as f64;
    trial.record(&case.name, BYTES, received / count / watchers);
    trial.record(&case.name, "memory of a watcher, B", memory / watchers);
    Ok(())
}

/// Returns the median. Sorts the values.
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
    /// Makes the change with this number; the first one has 1. Returns the time until the last
    /// watcher has it, in milliseconds. A change of weights also waits for all acks.
    async fn make(&mut self, number: u32) -> Result<f64> {
        let (case, client, service) = (self.case, &self.client, &self.service);
        let started_at = Instant::now();
        let arrived = async {
            self.watchers.wait_for_changes(number.into()).await?;
            Ok(started_at.elapsed().as_secs_f64() * 1e3)
        };
        let acknowledged = async {
            if case.change == Change::Instance {
                let mut instance = Instance::for_service(service, 0);
                instance.pod = pod_name(service, case.instances + number as usize);
                return client.register(0, &instance, TTL).await.map(drop);
            }
            let revision = client.shift(service, number).await?;
            match client.wait_for_acks(service, revision).await {
                Err(Error::Unsupported) => Ok(()),
                acknowledged => acknowledged,
            }
        };
        let (arrived, ()) = tokio::try_join!(arrived, acknowledged)?;
        Ok(arrived)
    }
}
