//! Sends twice the load that a server can handle. Measures successful and refused requests, and
//! lost live instances.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::Trial;
use super::register::{CONNECTIONS, TTL, register_all};
use crate::backends::trimtab::client::TrimtabClient;
use crate::backends::{Client, Lease};
use crate::background_load::BackgroundLoad;
use crate::closed_loop::closed_loop;
use crate::cpu_affinity::{self, CpuUsage};
use crate::error::Result;
use crate::fixtures::{Instance, PER_SERVICE, service_name};
use crate::open_loop::{OpenLoop, open_loop};

const CASE: &str = "twice what it can take";
/// Number of instances that a machine registers in one call. Each instance belongs to a different
/// service. Such a call uses more CPU time in the server than in the load generator.
const PER_MACHINE: usize = 10;
/// Number of machines. Each machine registers its instances repeatedly.
const MACHINES: usize = 2_000;
/// Number of calls in flight while the capacity of the server is measured.
const IN_FLIGHT: usize = 64;
/// Number of live instances, which send keepalives during the overload.
const LEASES: usize = 2_000;
/// Shorter than the overload in a full run, so that leases without keepalives expire.
const LEASE_TTL: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(1_600);
const STREAMS: usize = 20;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let cluster = trial.start(1).await?;
    let _separated = cpu_affinity::separate(&cluster)?;
    let live = cluster.connect(4).await?;
    let instances = (0..LEASES).map(|number| Instance::new("live", number));
    let leases = register_all(&live, instances, LEASE_TTL).await?;
    let others = spawn_others(&live, &leases)?;

    let client = TrimtabClient::connect(&cluster.connection_options(CONNECTIONS)).await?;
    let machine = |machine| {
        let numbers = (0..PER_MACHINE).map(|service| service * MACHINES + machine);
        numbers
            .map(|number| Instance::new("arriving", number))
            .collect()
    };
    let machines: Vec<Vec<Instance>> = (0..MACHINES).map(machine).collect();
    let request = client.prepare_register_many(&machines, TTL);
    let (duration, overload) = (trial.profile.duration, trial.profile.overload);
    let each = request.clone();
    let capacity =
        closed_loop(&cluster, IN_FLIGHT, duration, move |_, number| each(number)).await?;
    let capacity = capacity.rate();

    others.take_p99();
    let half = open_loop(&request, capacity / 2.0, duration * 2).await?;
    let others_before = others.take_p99();
    let usage = CpuUsage::start();
    let double = open_loop(&request, capacity * 2.0, overload).await?;
    let generator = usage.percent()?;
    let others_during = others.take_p99();
    // After this time, all leases without keepalives have expired.
    sleep(LEASE_TTL).await;
    let mut found = 0;
    for service in 0..LEASES / PER_SERVICE {
        let service = service_name("live", service);
        found += live.lookup(0, &service).await?.count()?;
    }

    trial.record(
        CASE,
        "live instances lost",
        LEASES.saturating_sub(found) as f64,
    );
    trial.record(CASE, "capacity, calls/s", capacity);
    record_load(&mut trial, &double, overload);
    trial.record(CASE, "load generator, % of its cores", generator);
    trial.record(
        CASE,
        "latency p99 at half load, ms",
        half.latencies.quantile(0.99),
    );
    for (metric, name, latencies) in [
        (
            "keepalive p99 at half load, ms",
            "keepalive",
            &others_before,
        ),
        ("keepalive p99, ms", "keepalive", &others_during),
        ("lookup p99 at half load, ms", "lookup", &others_before),
        ("lookup p99, ms", "lookup", &others_during),
    ] {
        if let Some(&p99) = latencies.get(name) {
            trial.record(CASE, metric, p99);
        }
    }
    Ok(())
}

fn record_load(trial: &mut Trial<'_>, load: &OpenLoop, time: Duration) {
    let rate = |count: u64| count as f64 / time.as_secs_f64();
    for (metric, value) in [
        ("sent, /s", rate(load.sent)),
        ("answered, /s", rate(load.answered_in_time)),
        ("refused, /s", rate(load.rejected)),
        (
            "refused with a time to wait, /s",
            rate(load.rejected_with_delay),
        ),
        ("failed, /s", rate(load.failed)),
        ("not sent, /s", rate(load.unsent)),
        ("latency p50, ms", load.latencies.quantile(0.5)),
        ("latency p99, ms", load.latencies.quantile(0.99)),
        (
            "last answer after the load, s",
            load.drained_after.as_secs_f64(),
        ),
    ] {
        trial.record(CASE, metric, value);
    }
}

/// Starts keepalives for the leases, and lookups.
fn spawn_others(client: &Arc<dyn Client>, leases: &[Lease]) -> Result<BackgroundLoad> {
    let mut others = BackgroundLoad::default();
    for (number, leases) in leases.chunks(LEASES / STREAMS).enumerate() {
        let (client, leases) = (client.clone(), Arc::new(leases.to_vec()));
        let open_stream = Arc::new(Mutex::new(None));
        others.repeat("keepalive", KEEPALIVE_INTERVAL, move |_| {
            let (client, leases) = (client.clone(), leases.clone());
            let open_stream = open_stream.clone();
            async move {
                let mut open_stream = open_stream.lock().await;
                let extended = async {
                    // Opens a new stream after an error.
                    let mut stream = match open_stream.take() {
                        Some(stream) => stream,
                        None => {
                            client
                                .open_keepalives(number, &leases, leases.len())
                                .await?
                        }
                    };
                    stream.extend_all().await?;
                    Result::Ok(stream)
                };
                let extended = timeout(KEEPALIVE_INTERVAL, extended).await;
                *open_stream = extended.ok().and_then(Result::ok);
            }
        })?;
    }
    let (client, service) = (client.clone(), service_name("live", 0));
    others.repeat("lookup", LOOKUP_INTERVAL, move |_| {
        let (client, service) = (client.clone(), service.clone());
        async move {
            let _failed = client.lookup(0, &service).await;
        }
    })?;
    Ok(others)
}
