//! Measures the per-replica CPU overhead of long alarm windows.
//!
//! The alarm code runs in-process, because a real replica can't disable the windows and takes 10
//! minutes to fill them.

use std::hint::black_box;
use std::time::Duration;

use trimtab_load::findings::Evidence;
use trimtab_load::load::Load;
use trimtab_load::recent_history::{LongWindows, RecentHistory};
use trimtab_load::service_load::ServiceLoad;
use trimtab_registry::command::{Change, Command, Register, ServiceShift, Shift, Target};
use trimtab_registry::instance::{DeclaredStatus, InstanceSpec};
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::revision::Position;
use trimtab_registry::route::Weights;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::Trial;
use super::pick::thread_cpu;
use crate::error::{Error, Result};
use crate::fixtures::service_name;

pub(crate) const ADDED_CPU: &str = "added CPU (% of a core)";

/// Roughly how often a replica records traffic and evaluates alarms.
const PERIOD_MS: u64 = 5_000;

/// Warmup periods needed to fill the longest window before measuring.
const WARMUP_PERIODS: u64 = 120;
const MEASURED_PERIODS: u64 = 24;

const GROUPS: [&str; 2] = ["v1", "v2"];
const PER_GROUP: u64 = 10;
const REQUESTS_PER_INSTANCE: u64 = 100;

type SetupResult<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let services = trial.profile.rollouts;
    let measured = tokio::task::spawn_blocking(move || measure(services)).await;
    let added_cpu = measured
        .map_err(Error::other("measure long windows"))?
        .map_err(Error::other("set up services"))?;

    let percent = 100.0 * added_cpu.as_secs_f64() * 1e3 / (MEASURED_PERIODS * PERIOD_MS) as f64;
    trial.record(&format!("{services} services"), ADDED_CPU, percent);
    Ok(())
}

/// Returns the extra CPU time used by long windows, compared with evaluating only the last 10
/// seconds.
fn measure(services: usize) -> SetupResult<Duration> {
    let mut registry = Registry::new();
    for number in 0..services {
        add_service(
            &mut registry,
            &service_name("long-windows", number).parse()?,
        )?;
    }
    let requests = requests_per_period()?;

    let mut recent_history = RecentHistory::default();
    let mut added_cpu = Duration::ZERO;
    for period in 1..=WARMUP_PERIODS + MEASURED_PERIODS {
        let now = Timestamp::from_millis(period * PERIOD_MS);
        let cpu_before = thread_cpu();
        recent_history.expire(now);
        for service in registry.services() {
            recent_history.record(
                service,
                now.saturating_sub(Duration::from_millis(PERIOD_MS))..now,
                &requests,
            );
        }
        recent_history.track_switches(&registry, now);
        if period <= WARMUP_PERIODS {
            continue;
        }

        evaluate(&registry, &requests, Some(&recent_history), now);
        let cpu_with_windows = thread_cpu().saturating_sub(cpu_before);

        let cpu_before = thread_cpu();
        evaluate(&registry, &requests, None, now);
        let baseline_cpu = thread_cpu().saturating_sub(cpu_before);
        added_cpu += cpu_with_windows.saturating_sub(baseline_cpu);
    }
    Ok(added_cpu)
}

fn evaluate(
    registry: &Registry,
    recent: &ServiceLoad,
    recent_history: Option<&RecentHistory>,
    now: Timestamp,
) {
    for service in registry.services() {
        let Some(view) = service.view() else { continue };
        let long = recent_history.map_or_else(LongWindows::default, |history| {
            history.windows(service, now)
        });
        let evidence = Evidence {
            view: &view,
            recent,
            long: &long,
            is_settled: true,
            firing: &[],
        };
        black_box(evidence.findings());
    }
}

/// Returns one period's traffic, with a 2% error rate on every instance.
///
/// That's too low to fire an alarm but high enough to trigger per-instance analysis, which
/// dominates the cost.
fn requests_per_period() -> SetupResult<ServiceLoad> {
    let mut load = Load {
        requests: REQUESTS_PER_INSTANCE,
        errors: REQUESTS_PER_INSTANCE / 50,
        ..Load::default()
    };
    for millis in 0..load.successes() {
        load.latencies.record(Duration::from_millis(5 + millis));
    }

    let mut requests = ServiceLoad::default();
    for name in GROUPS {
        let group: GroupName = name.parse()?;
        for number in 0..PER_GROUP {
            let instances = requests.instances.entry(group.clone()).or_default();
            instances.insert(instance_id(name, number)?, load);

            let sum = requests.groups.entry(Some(group.clone())).or_default();
            *sum = sum.merge(load);
        }
    }
    Ok(requests)
}

fn instance_id(group: &str, number: u64) -> SetupResult<InstanceId> {
    Ok(format!("{group}-5d8f7c9b64-{number:05}").parse()?)
}

/// Registers two groups and splits traffic evenly between them.
fn add_service(registry: &mut Registry, service: &ServiceName) -> SetupResult<()> {
    let mut weights = Vec::new();
    for name in GROUPS {
        let group: GroupName = name.parse()?;
        for number in 0..PER_GROUP {
            let instance = InstanceSpec {
                id: instance_id(name, number)?,
                group: group.clone(),
                address: format!("{service}-{name}-{number}.test:80").parse()?,
                zone: Default::default(),
                capacity: Default::default(),
                metadata: Default::default(),
                status: DeclaredStatus::Ready,
                process_id: None,
                first_lease: None,
                tls_identity: None,
                may_take_address: true,
                registered_by: Default::default(),
            };
            let register = Register {
                service: service.clone(),
                instance,
                ttl: Default::default(),
                at: Timestamp::UNIX_EPOCH,
                known_route: None,
                started: None,
            };
            apply(registry, &Command::Register(register))?;
        }
        weights.push((group, 5_000));
    }

    let shifts = vec![ServiceShift {
        service: service.clone(),
        target: Target::Weights(Weights::new(weights)?),
        expected: None,
        min_ready: None,
        policy: None,
        rules: None,
    }];
    let change = Change::default();
    apply(registry, &Command::Shift(Shift { shifts, change }))
}

fn apply(registry: &mut Registry, command: &Command) -> SetupResult<()> {
    let index = registry.applied().index + 1;
    registry
        .apply(Position { index, term: 1 }, command)
        .outcome?;
    Ok(())
}
