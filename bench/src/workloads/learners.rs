//! Measures leader CPU under a fixed write load, with and without many callers connected to
//! learners. Each caller has its own connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::interval;

use super::Trial;
use super::register::{TTL, register_all};
use crate::backends::{Client, Cluster};
use crate::error::Result;
use crate::fixtures::{Instance, PER_SERVICE};
use crate::process::Process;
use crate::watchers::{self, Watchers};

pub(crate) const NO_CALLERS: &str = "no callers";
pub(crate) const LEADER_CPU: &str = "leader CPU (% of a core)";
const VOTERS: usize = 3;
const LEARNERS: usize = 2;
const SERVICE: &str = "watched";
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Number of writes per weight change. The remaining writes are registrations.
const WRITES_PER_SHIFT: u32 = 100;

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let mut cluster = trial.start(VOTERS).await?;
    for _ in 0..LEARNERS {
        cluster.start_learner().await?;
    }

    let (leader, _) = cluster.leader().await?;
    let mut options = cluster.connection_options(1);
    options.addresses = vec![options.addresses[leader]];
    let writer = cluster.connect_with(&options).await?;
    let instances =
        (0..PER_SERVICE).map(|number| Instance::for_service(SERVICE, number).in_group(number % 2));
    register_all(&writer, instances, TTL).await?;
    measure(&mut trial, NO_CALLERS, &cluster, leader, &writer).await?;

    let callers = trial.profile.watchers;
    let case = format!("{callers} callers on {LEARNERS} learners");
    let mut options = cluster.connection_options(callers);
    options.addresses.drain(..VOTERS);

    let cpu_before = cluster.servers[leader].cpu();
    let memory_before = cluster.memory();
    let client = cluster.connect_with(&options).await?;
    let mut watchers = Watchers::follow(watchers::open(&client, "caller", SERVICE, callers).await?);
    let cpu = cluster.servers[leader].cpu().saturating_sub(cpu_before);

    let revision = measure(&mut trial, &case, &cluster, leader, &writer).await?;
    watchers.wait_for_revision(revision).await?;

    let memory = cluster.memory().saturating_sub(memory_before) as f64 / callers as f64;
    let cpu = cpu.as_secs_f64() * 1e6 / callers as f64;
    trial.record(&case, "leader CPU per new caller (us)", cpu);
    trial.record(&case, "memory per caller (B)", memory);
    Ok(())
}

/// Writes at a fixed rate, and records the CPU times. Returns the revision of the last shift.
async fn measure(
    trial: &mut Trial<'_>,
    case: &str,
    cluster: &Cluster<'_>,
    leader: usize,
    writer: &Arc<dyn Client>,
) -> Result<u64> {
    let leader_cpu = || cluster.servers[leader].cpu();
    let learner_cpu = || {
        cluster.servers[VOTERS..]
            .iter()
            .map(Process::cpu)
            .sum::<Duration>()
    };
    let learner_cpu_before = learner_cpu();
    let leader_cpu_before = leader_cpu();
    let started_at = Instant::now();

    let mut ticks = interval(WRITE_INTERVAL);
    let mut revision = 0;
    let prefix = case.replace(' ', "-");
    for number in 0..trial.profile.writes {
        ticks.tick().await;
        if number % WRITES_PER_SHIFT == 0 {
            // Use a new weight each time so that no shift is a no-op: even weights without
            // callers, and odd weights with them.
            let weight = u32::from(case != NO_CALLERS) + 2 * (1 + number / WRITES_PER_SHIFT);
            revision = writer.shift(SERVICE, weight).await?;
        } else {
            let instance = Instance::new(&prefix, number as usize);
            writer.register(0, &instance, TTL).await?;
        }
    }

    let learner_time = learner_cpu().saturating_sub(learner_cpu_before);
    let leader_time = leader_cpu().saturating_sub(leader_cpu_before);
    let elapsed = started_at.elapsed();
    let percent = |cpu: Duration| 100.0 * cpu.div_duration_f64(elapsed);
    trial.record(case, LEADER_CPU, percent(leader_time));
    trial.record(case, "learner CPU (% of a core)", percent(learner_time));
    Ok(revision)
}
