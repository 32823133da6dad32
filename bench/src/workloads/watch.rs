//! Changes the weights of a service. Measures the time until the last of many watchers receives the
//! change.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Trial;
use super::register::{TTL, register_all};
use crate::backends::{Client, Watcher};
use crate::error::{Error, Result};
use crate::fixtures::Instance;
use crate::process::Memory;

pub(crate) const LAST_WATCHER: &str = "last watcher, median, ms";
pub(crate) const CPU: &str = "server CPU of a change, ms";
pub(crate) const BYTES: &str = "bytes of a watcher and change, B";
const CONNECTIONS: usize = 50;
/// Maximum number of watches that are opened at the same time.
const OPENING_MAX: usize = 200;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(20);
/// The HTTP/2 window of a watcher that does not read. It is smaller than a view of 100 instances.
const SLOW_WINDOW_BYTES: u32 = 16 << 10;

/// The parameters of a measurement.
struct Case {
    name: String,
    watchers: usize,
    instances: usize,
    /// Number of additional watchers that do not read.
    slow: usize,
}

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let watchers = trial.profile.watchers;
    let (fewer, slow) = (watchers / 10, watchers / 100);
    let cases = [
        Case {
            name: format!("{watchers} watchers"),
            watchers,
            instances: 2,
            slow: 0,
        },
        Case {
            name: format!("{fewer} watchers of 100 instances, {slow} more do not read"),
            watchers: fewer,
            instances: 100,
            slow,
        },
    ];
    for case in &cases {
        measure(case, &mut trial).await?;
    }
    Ok(())
}

async fn measure(case: &Case, trial: &mut Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let writer = cluster.connect(1).await?;
    let service = format!("watch-x{}", case.instances);
    let instances = (0..case.instances)
        .map(|number| Instance::of_service(&service, number).in_group(number % 2));
    register_all(&writer, instances, TTL).await?;
    let mut slow_options = cluster.connection_options(case.slow.max(1));
    slow_options.window = Some(SLOW_WINDOW_BYTES);
    let slow_client = cluster.connect_with(&slow_options).await?;
    let _slow = open(&slow_client, "slow", &service, case.slow).await?;

    let options = cluster.connection_options(case.watchers.min(CONNECTIONS));
    let client = cluster.connect_with(&options).await?;
    let memory_before = cluster.memory(Memory::Resident);
    let watchers = open(&client, "watcher", &service, case.watchers).await?;
    let (arrivals, receiver) = unbounded_channel();
    let mut tasks = JoinSet::new();
    for watcher in watchers {
        tasks.spawn(follow(watcher, arrivals.clone()));
    }
    let mut changes = Changes {
        client: writer,
        service,
        watchers: case.watchers,
        waits_for_acks: case.slow == 0,
        arrivals: receiver,
    };
    // The first change is a warm-up. It is not measured.
    changes.next(1).await?;

    let (cpu_before, received_before) = (cluster.cpu(), options.received.load(Relaxed));
    let (mut last_watcher, mut last_ack) = (Vec::new(), Vec::new());
    for number in 0..trial.profile.changes {
        let (arrived, acknowledged) = changes.next(number + 2).await?;
        last_watcher.push(arrived);
        last_ack.extend(acknowledged);
        sleep(PAUSE).await;
    }
    let count = f64::from(trial.profile.changes);
    let cpu = cluster.cpu().saturating_sub(cpu_before).as_secs_f64() * 1e3;
    let received = (options.received.load(Relaxed) - received_before) as f64;
    let memory = cluster.memory(Memory::Resident);
    let memory = memory.saturating_sub(memory_before) as f64;
    trial.record(&case.name, LAST_WATCHER, median(&mut last_watcher));
    let slowest = last_watcher.last().copied().unwrap_or_default();
    trial.record(&case.name, "last watcher, slowest change, ms", slowest);
    if !last_ack.is_empty() {
        let median = median(&mut last_ack);
        trial.record(&case.name, "last ack, median, ms", median);
    }
    trial.record(&case.name, CPU, cpu / count);
    let watchers = case.watchers as f64;
    trial.record(&case.name, BYTES, received / count / watchers);
    trial.record(&case.name, "memory of a watcher, B", memory / watchers);
    Ok(())
}

/// Returns the median. Sorts the values.
fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

pub(super) async fn open(
    client: &Arc<dyn Client>,
    name: &str,
    service: &str,
    count: usize,
) -> Result<Vec<Box<dyn Watcher>>> {
    stream::iter(0..count)
        .map(|number| client.watch(number, format!("{name}-{number}"), service))
        .buffer_unordered(OPENING_MAX)
        .try_collect()
        .await
}

/// Sends the revision of each change that the watcher receives to `arrivals`. Ends after an error.
async fn follow(mut watcher: Box<dyn Watcher>, arrivals: UnboundedSender<Result<u64>>) {
    loop {
        let change = watcher.next().await;
        let has_failed = change.is_err();
        if arrivals.send(change).is_err() || has_failed {
            return;
        }
    }
}

struct Changes {
    client: Arc<dyn Client>,
    service: String,
    watchers: usize,
    waits_for_acks: bool,
    arrivals: UnboundedReceiver<Result<u64>>,
}

impl Changes {
    /// Changes the weights. Returns two times in milliseconds: until the last watcher has the
    /// change, and until the registry has the acks of all watchers. The second time is `None` if it
    /// is not measured.
    async fn next(&mut self, number: u32) -> Result<(f64, Option<f64>)> {
        let Self {
            client,
            service,
            watchers,
            waits_for_acks,
            arrivals,
        } = self;
        let begun = Instant::now();
        let arrived = async {
            for _ in 0..*watchers {
                let change = arrivals.recv().await;
                change.ok_or_else(|| Error::Other("all watchers ended".to_owned()))??;
            }
            Ok::<_, Error>(begun.elapsed().as_secs_f64() * 1e3)
        };
        let acknowledged = async {
            let revision = client.shift(service, number % 10_000).await?;
            if !*waits_for_acks {
                return Ok::<_, Error>(None);
            }
            match client.wait_for_acks(service, revision).await {
                Ok(()) => Ok(Some(begun.elapsed().as_secs_f64() * 1e3)),
                Err(Error::Unsupported) => Ok(None),
                Err(error) => Err(error),
            }
        };
        let both = async { tokio::try_join!(arrived, acknowledged) };
        let late = |_| Err(Error::Timeout("a change".to_owned(), CHANGE_TIMEOUT));
        timeout(CHANGE_TIMEOUT, both).await.unwrap_or_else(late)
    }
}
