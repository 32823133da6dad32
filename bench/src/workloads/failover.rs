//! Measures how long writes are unavailable when the leader of a three-replica cluster fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::Trial;
use super::register::TTL;
use crate::backends::{Client, Cluster};
use crate::error::{Error, Result};
use crate::fixtures::Instance;

/// The leader receives SIGKILL, so new connections to it are refused immediately.
pub(crate) const KILLED: &str = "leader killed";
/// The leader receives SIGSTOP. As with a machine failure, peers can only detect this through
/// timeouts.
pub(crate) const FROZEN: &str = "leader frozen";
pub(crate) const RECOVERY: &str = "write recovery time (s)";
/// Interval between writes to the followers, regardless of how many are still in flight.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const WARM_UP: Duration = Duration::from_millis(200);
/// How long writes must keep succeeding to count as recovered. Exceeds [`WRITE_TIMEOUT`] so that
/// hung writes have time to fail.
const STABLE_TIME: Duration = Duration::from_millis(3_500);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// How the leader fails.
#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
}

impl Fault {
    /// Returns the label that this fault's results are recorded under.
    fn case(self) -> &'static str {
        match self {
            Self::Kill => KILLED,
            Self::Freeze => FROZEN,
        }
    }
}

/// A completed write.
#[derive(Clone, Copy)]
struct Write {
    started_at: Instant,
    completed_at: Instant,
    has_succeeded: bool,
}

pub(super) async fn run(mut trial: Trial<'_>) -> Result<()> {
    let mut cluster = trial.start(3).await?;
    for round in 0..trial.profile.failovers {
        for fault in [Fault::Kill, Fault::Freeze] {
            let case = fault.case();
            let (leader, _) = cluster.leader().await?;
            let prefix = format!("{}-{round}", case.replace(' ', "-"));
            let recovery = measure_failover(&mut cluster, leader, fault, &prefix).await?;
            trial.record(case, RECOVERY, recovery.as_secs_f64());

            match fault {
                Fault::Kill => cluster.restart(leader)?,
                Fault::Freeze => cluster.servers[leader].resume()?,
            }
            wait_until_writable(&cluster, leader).await?;
        }
    }
    Ok(())
}

async fn measure_failover(
    cluster: &mut Cluster<'_>,
    leader: usize,
    fault: Fault,
    prefix: &str,
) -> Result<Duration> {
    let mut options = cluster.connection_options(2);
    options.addresses.remove(leader);
    let client = cluster.connect_with(&options).await?;
    let mut writes = Writes {
        client,
        prefix: prefix.to_owned(),
        in_flight: JoinSet::new(),
        completed: Vec::new(),
    };

    let warmup_started_at = Instant::now();
    writes
        .send_until(|_| warmup_started_at.elapsed() >= WARM_UP)
        .await?;

    let started_at = Instant::now();
    match fault {
        Fault::Kill => cluster.servers[leader].kill(),
        Fault::Freeze => cluster.servers[leader].freeze()?,
    }
    let failed_at = Instant::now();

    let is_over = |writes: &[Write]| {
        let recovered_at = find_recovery_time(failed_at, writes);
        recovered_at.is_some_and(|at| at.elapsed() >= STABLE_TIME)
            || started_at.elapsed() > RECOVERY_TIMEOUT
    };
    writes.send_until(is_over).await?;

    let recovered_at = find_recovery_time(failed_at, &writes.completed);
    let recovered_at = recovered_at.ok_or_else(|| {
        let what = format!("writes to resume ({})", fault.case());
        Error::Timeout(what, RECOVERY_TIMEOUT)
    })?;
    Ok(recovered_at - started_at)
}

struct Writes {
    client: Arc<dyn Client>,
    prefix: String,
    in_flight: JoinSet<Write>,
    completed: Vec<Write>,
}

impl Writes {
    async fn send_until(&mut self, is_over: impl Fn(&[Write]) -> bool) -> Result<()> {
        let mut ticks = interval(WRITE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !is_over(&self.completed) {
            tokio::select! {
                _ = ticks.tick() => self.send(),
                Some(result) = self.in_flight.join_next() => {
                    self.completed.push(result.map_err(Error::other("join a write task"))?);
                }
            }
        }
        Ok(())
    }

    fn send(&mut self) {
        let number = self.completed.len() + self.in_flight.len();
        let instance = Instance::new(&self.prefix, number);
        let client = self.client.clone();
        self.in_flight.spawn(async move {
            let started_at = Instant::now();
            let write = timeout(WRITE_TIMEOUT, client.register(number, &instance, TTL)).await;
            Write {
                started_at,
                completed_at: Instant::now(),
                has_succeeded: matches!(write, Ok(Ok(_))),
            }
        });
    }
}

/// Returns when writes recovered: the earliest success among those sent after the last failed
/// write.
///
/// Writes sent before the leader failure at `failed_at` are ignored.
fn find_recovery_time(failed_at: Instant, writes: &[Write]) -> Option<Instant> {
    let later_writes = || writes.iter().filter(|write| write.started_at >= failed_at);
    let failures = later_writes().filter(|write| !write.has_succeeded);
    let last_failure = failures.map(|write| write.started_at).max();
    let successes = later_writes().filter(|write| write.has_succeeded);
    let lasting_successes =
        successes.filter(|write| last_failure.is_none_or(|at| write.started_at >= at));
    lasting_successes.map(|write| write.completed_at).min()
}

async fn wait_until_writable(cluster: &Cluster<'_>, server: usize) -> Result<()> {
    let mut options = cluster.connection_options(1);
    options.addresses = vec![options.addresses[server]];
    let instance = Instance::new("returned", server);
    let write = || async {
        let client = cluster.connect_with(&options).await?;
        client.register(0, &instance, TTL).await
    };
    let started_at = Instant::now();
    while started_at.elapsed() < RECOVERY_TIMEOUT {
        if let Ok(Ok(_)) = timeout(WRITE_TIMEOUT, write()).await {
            return Ok(());
        }
        sleep(WRITE_INTERVAL).await;
    }
    Err(Error::Timeout(
        "the old leader to rejoin".to_owned(),
        RECOVERY_TIMEOUT,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_is_the_first_success_after_the_last_failure() {
        let failed_at = Instant::now();
        let at = |millis| failed_at + Duration::from_millis(millis);
        let write = |started_at, completed_at, has_succeeded| Write {
            started_at: at(started_at),
            completed_at: at(completed_at),
            has_succeeded,
        };
        assert_eq!(find_recovery_time(failed_at, &[]), None);
        let waited = [write(10, 500, true), write(20, 510, true)];
        assert_eq!(find_recovery_time(failed_at, &waited), Some(at(500)));
        let mixed = [
            write(10, 20, true),
            write(30, 40, false),
            write(50, 60, true),
        ];
        assert_eq!(find_recovery_time(failed_at, &mixed), Some(at(60)));
        assert_eq!(find_recovery_time(failed_at, &mixed[..2]), None);
    }
}
