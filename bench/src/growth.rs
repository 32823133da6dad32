//! Measures how the cost of an operation grows with the size of the registry.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{sleep, timeout};

use crate::backends::{Backend, Client, Cluster};
use crate::compare::{check_names, log};
use crate::error::{Error, Result};
use crate::fixtures::Instance;
use crate::host_info::HostInfo;
use crate::picture::{self, Panel};
use crate::process::{Memory, raise_file_limit};
use crate::report::number;
use crate::server_args::ServerArgs;
use crate::watchers::{self, Watchers};

pub(crate) const EXAMPLES: &str = "\
Each size is a registry of its own on loopback. Costs are CPU time of its servers, less what they use at rest, so they
hold on a busy machine too; the time to the last ack does not. The exponent is the slope of cost against size on
logarithmic axes, between the last two sizes: 0 is the same for any size, 1 is in proportion.

Examples:
  cargo run --release -p trimtab-bench -- growth --picture growth.svg
  cargo run --release -p trimtab-bench -- growth --only services,watchers";

const SIZE_TIMEOUT: Duration = Duration::from_secs(300);
/// An exponent is bold if it exceeds its bound by more than this, and if the cost is more than
/// twice the cost at the smallest size.
const TOLERANCE: f64 = 0.25;
const MEASURED: &str = "measured";
const OTHER: &str = "other";
const TTL: Duration = Duration::from_secs(600);
/// Number of instances in each service. Some sizes have a different number in the measured service.
const INSTANCES: usize = 10;
const WATCHER_CONNECTIONS: usize = 50;
/// Maximum number of concurrent requests that register instances.
const IN_FLIGHT: usize = 200;
const REPETITIONS: std::ops::Range<u32> = 3..300;

#[derive(Debug, Args)]
pub(crate) struct GrowthArgs {
    /// Measure only the two smallest sizes, briefly, to see that it works
    #[arg(long)]
    quick: bool,
    /// Grow only these: services, instances, watchers, groups, replicas
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Draw the costs as SVG
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
    #[command(flatten)]
    servers: ServerArgs,
}

/// The size of a registry.
#[derive(Clone, Copy, Debug)]
struct Size {
    /// Number of additional services, which get no requests.
    services: usize,
    /// Number of instances in the measured service. `groups` and `watchers` also belong to this
    /// service.
    instances: usize,
    groups: usize,
    watchers: usize,
    replicas: usize,
}

const BASE: Size = Size {
    services: 10,
    instances: INSTANCES,
    groups: 2,
    watchers: 10,
    replicas: 1,
};

/// A parameter that grows, while the other parameters do not change.
struct Axis {
    name: &'static str,
    title: &'static str,
    values: &'static [usize],
    size: fn(usize) -> Size,
}

const AXES: [Axis; 5] = [
    Axis {
        name: "services",
        title: "services of 10 instances",
        values: &[10, 100, 1_000, 10_000],
        size: |services| Size { services, ..BASE },
    },
    Axis {
        name: "instances",
        title: "instances of the service",
        values: &[10, 100, 1_000, 10_000],
        size: |instances| Size { instances, ..BASE },
    },
    Axis {
        name: "watchers",
        title: "watchers of the service",
        values: &[10, 100, 1_000, 10_000],
        size: |watchers| Size { watchers, ..BASE },
    },
    Axis {
        name: "groups",
        title: "groups of the service, 100 instances",
        values: &[2, 10, 30, 100],
        size: |groups| Size {
            groups,
            instances: 100,
            ..BASE
        },
    },
    Axis {
        name: "replicas",
        title: "replicas",
        values: &[1, 3, 5],
        size: |replicas| Size { replicas, ..BASE },
    },
];

/// A cost. It may grow in proportion to the axes in `grows_with`. It must not depend on the other
/// axes.
struct Metric {
    name: &'static str,
    grows_with: &'static [&'static str],
}

/// The values of all [`METRICS`], in the same order.
type Costs = [f64; METRICS.len()];

const METRICS: [Metric; 7] = [
    Metric {
        name: "at rest, ms/s",
        grows_with: &["replicas"],
    },
    Metric {
        name: "registration elsewhere, us",
        grows_with: &["replicas"],
    },
    Metric {
        name: "registration, us",
        grows_with: &["instances", "watchers", "groups", "replicas"],
    },
    Metric {
        name: "shift, us",
        grows_with: &["instances", "watchers", "groups", "replicas"],
    },
    Metric {
        name: "to the last ack, ms",
        grows_with: &["instances", "watchers", "groups", "replicas"],
    },
    Metric {
        name: "lookup, us",
        grows_with: &["instances", "groups"],
    },
    Metric {
        name: "memory, MiB",
        grows_with: &["services", "instances", "watchers", "groups", "replicas"],
    },
];

pub(crate) async fn run(args: &GrowthArgs) -> Result<()> {
    check_names("--only", &args.only, &AXES.map(|axis| axis.name))?;
    let trimtab = args.servers.trimtab()?;
    raise_file_limit();
    let directory = args.servers.create_directory()?;
    let host = HostInfo::read(directory.path())?;
    let (time, sizes) = if args.quick {
        (Duration::from_millis(150), 2)
    } else {
        (Duration::from_millis(1_500), usize::MAX)
    };
    let (mut text, mut panels) = (String::new(), Vec::new());
    for axis in AXES {
        if !args.only.is_empty() && !args.only.iter().any(|name| name == axis.name) {
            continue;
        }
        let mut points = Vec::new();
        for &value in axis.values.iter().take(sizes) {
            let begun = Instant::now();
            let costs = measure(&trimtab, (axis.size)(value), time, directory.path());
            let late = |_| Err(Error::Timeout("one size".to_owned(), SIZE_TIMEOUT));
            let costs = timeout(SIZE_TIMEOUT, costs).await.unwrap_or_else(late)?;
            let seconds = begun.elapsed().as_secs_f64();
            log(&format!("{}, {value}: {seconds:.1} s", axis.name));
            points.push((value as f64, costs));
        }
        text.push_str(&table(&axis, &points));
        panels.push(panel(&axis, &points));
    }
    if let Some(path) = &args.picture {
        picture::write(&panels, path)?;
    }
    let version = trimtab.version()?;
    let written = writeln!(io::stdout(), "{version}, {host}.\n\n{text}");
    written.map_err(Error::io("printing the results"))
}

async fn measure(
    backend: &dyn Backend,
    size: Size,
    time: Duration,
    directory: &Path,
) -> Result<Costs> {
    let directory = tempfile::tempdir_in(directory);
    let directory = directory.map_err(Error::io("creating a directory for data"))?;
    let cluster = Cluster::start(backend, size.replicas, directory.path()).await?;
    let (leader, _) = cluster.leader().await?;
    let client = connect(&cluster, vec![cluster.addresses()[leader]], 4).await?;
    let measured = (0..size.instances)
        .map(|number| Instance::of_service(MEASURED, number).in_group(number % size.groups));
    let other = (0..INSTANCES).map(|number| Instance::of_service(OTHER, number));
    let services = (0..size.services * INSTANCES)
        .map(|number| Instance::of_service(&format!("service-{:05}", number / INSTANCES), number));
    stream::iter(measured.chain(other).chain(services).enumerate())
        .map(|(number, instance)| register(&client, number, instance))
        .buffer_unordered(IN_FLIGHT)
        .try_collect::<Vec<u64>>()
        .await?;
    let connections = size.watchers.min(WATCHER_CONNECTIONS);
    let callers = connect(&cluster, cluster.addresses(), connections).await?;
    let watchers = watchers::open(&callers, "watcher", MEASURED, size.watchers).await?;
    let _watching = Watchers::follow(watchers);

    sleep(time).await;
    let (before, begun) = (cluster.cpu(), Instant::now());
    sleep(time * 2).await;
    let at_rest =
        cluster.cpu().saturating_sub(before).as_secs_f64() / begun.elapsed().as_secs_f64();
    let meter = Meter {
        cluster: &cluster,
        at_rest,
        time,
    };
    let elsewhere = |_| async {
        let instance = Instance::of_service(OTHER, 0);
        register(&client, 0, instance).await.map(drop)
    };
    let (elsewhere, _) = meter.repeat(elsewhere).await?;
    let registration = |_| async {
        // Registers an existing instance again, so that the service does not grow.
        let revision = register(&client, 0, Instance::of_service(MEASURED, 0)).await?;
        client.wait_for_acks(MEASURED, revision).await
    };
    let (registration, _) = meter.repeat(registration).await?;
    let shift = |number| {
        let client = &client;
        async move {
            let revision = client.shift(MEASURED, 1_000 + number).await?;
            client.wait_for_acks(MEASURED, revision).await
        }
    };
    let (shift, acks) = meter.repeat(shift).await?;
    let lookup = |_| async { client.lookup(0, MEASURED).await.map(drop) };
    let (lookup, _) = meter.repeat(lookup).await?;
    let memory = cluster.memory(Memory::Allocated) as f64 / f64::from(1 << 20);
    let at_rest = at_rest * 1e3;
    Ok([
        at_rest,
        elsewhere,
        registration,
        shift,
        acks,
        lookup,
        memory,
    ])
}

async fn connect(
    cluster: &Cluster<'_>,
    addresses: Vec<SocketAddr>,
    connections: usize,
) -> Result<Arc<dyn Client>> {
    let mut options = cluster.connection_options(connections);
    options.addresses = addresses;
    cluster.connect_with(&options).await
}

/// Registers an instance. Returns the revision, which Trimtab also uses as the id of the lease.
async fn register(client: &Arc<dyn Client>, connection: usize, instance: Instance) -> Result<u64> {
    Ok(client.register(connection, &instance, TTL).await?.id)
}

struct Meter<'a> {
    cluster: &'a Cluster<'a>,
    /// Average number of cores that the servers use without requests.
    at_rest: f64,
    time: Duration,
}

impl Meter<'_> {
    /// Repeats an operation, without concurrent operations. Returns two averages for an operation:
    /// the CPU time of the servers in microseconds, and the elapsed time in milliseconds.
    async fn repeat<R>(&self, operation: impl Fn(u32) -> R) -> Result<(f64, f64)>
    where
        R: Future<Output = Result<()>>,
    {
        operation(0).await?;
        let (before, begun) = (self.cluster.cpu(), Instant::now());
        let mut count = 0;
        while count < REPETITIONS.start || count < REPETITIONS.end && begun.elapsed() < self.time {
            count += 1;
            operation(count).await?;
        }
        let elapsed = begun.elapsed().as_secs_f64();
        let used = self.cluster.cpu().saturating_sub(before).as_secs_f64();
        let used = (used - self.at_rest * elapsed).max(0.0);
        let count = f64::from(count);
        Ok((used / count * 1e6, elapsed / count * 1e3))
    }
}

fn table(axis: &Axis, points: &[(f64, Costs)]) -> String {
    let mut text = String::new();
    let mut row = |head: &str, cells: [String; METRICS.len()]| {
        // Writing to a string does not fail.
        let _written = writeln!(text, "| {head} | {} |", cells.join(" | "));
    };
    row(axis.title, METRICS.map(|metric| metric.name.to_owned()));
    row("---:", METRICS.map(|_| "---:".to_owned()));
    for (size, costs) in points {
        row(&size.to_string(), costs.map(number));
    }
    row(
        "exponent",
        std::array::from_fn(|metric| exponent(axis, points, metric)),
    );
    row(
        "at most",
        METRICS.map(|metric| bound(axis, &metric).to_string()),
    );
    text + "\n"
}

fn bound(axis: &Axis, metric: &Metric) -> u8 {
    u8::from(metric.grows_with.contains(&axis.name))
}

/// Formats the exponent between the last two sizes. It is bold if the cost grows too fast.
fn exponent(axis: &Axis, points: &[(f64, Costs)], metric: usize) -> String {
    let [.., (before, costs_before), (last, last_costs)] = points else {
        return String::new();
    };
    let cost = last_costs[metric];
    let exponent = (cost / costs_before[metric]).ln() / (last / before).ln();
    let limit = f64::from(bound(axis, &METRICS[metric])) + TOLERANCE;
    match exponent {
        _ if !exponent.is_finite() => String::new(),
        _ if exponent > limit && cost > 2.0 * points[0].1[metric] => format!("**{exponent:.2}**"),
        _ => format!("{exponent:.2}"),
    }
}

/// Returns a chart with the costs as multiples of the costs at the smallest size.
fn panel(axis: &Axis, points: &[(f64, Costs)]) -> Panel {
    let curve = |metric: usize| {
        let points = points.iter().map(|(size, costs)| (*size, costs[metric]));
        let points: Vec<_> = points.filter(|(_, cost)| *cost > 0.0).collect();
        let first = points.first().map_or(1.0, |(_, cost)| *cost);
        points
            .into_iter()
            .map(|(size, cost)| (size, cost / first))
            .collect()
    };
    let curves = METRICS.iter().enumerate();
    let mut curves: Vec<_> = curves
        .map(|(number, metric)| (metric.name.to_owned(), curve(number)))
        .collect();
    let first = points.first().map_or(1.0, |(size, _)| *size);
    let proportional = points.iter().map(|(size, _)| (*size, size / first));
    curves.push(("in proportion".to_owned(), proportional.collect()));
    Panel {
        title: format!("multiples of the smallest, by {}", axis.title),
        curves,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_that_grows_too_fast_is_bold() {
        let costs = |shift, lookup| [1.0, 1.0, 1.0, shift, 1.0, lookup, 1.0];
        let points = [(10.0, costs(5.0, 2.0)), (100.0, costs(5.1, 20.0))];
        let table = table(&AXES[0], &points);
        let line = table.lines().find(|line| line.starts_with("| exponent"));
        let cells: Vec<&str> = line.unwrap().split('|').map(str::trim).collect();
        assert_eq!((cells[5], cells[7]), ("0.01", "**1.00**"), "{table}");
    }
}
