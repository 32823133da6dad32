//! Supervises the replica's background tasks.
//!
//! Every replica runs the same tasks on the same data, so a panic on one is likely to occur on all
//! of them. To keep a single bug from taking down the whole registry, most tasks are restarted
//! after a panic and raise an alarm. A panic only stops the replica if running without the task
//! would mislead clients.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::error;
use trimtab_client_core::backoff::Backoff;

/// Backoff bounds for restarting a task.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(200);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// How long a panic continues to be reported.
const FAILURE_RETENTION: Duration = Duration::from_secs(10 * 60);

/// Spawns and tracks a replica's background tasks.
#[derive(Debug)]
pub(crate) struct Supervisor {
    tasks: TaskTracker,
    /// Cancels tasks that don't handle shutdown themselves.
    closing: CancellationToken,
    failures: Arc<TaskFailures>,
}

/// Records task panics.
#[derive(Debug, Default)]
pub struct TaskFailures {
    /// The latest panic from each restarted task, keyed by task name.
    restarted: Mutex<BTreeMap<&'static str, LastPanic>>,
    /// The error from a fatal panic, if one has occurred.
    fatal: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct LastPanic {
    at: Instant,
    message: String,
}

impl Supervisor {
    pub(crate) fn new(closing: CancellationToken, failures: Arc<TaskFailures>) -> Supervisor {
        Supervisor {
            tasks: TaskTracker::new(),
            closing,
            failures,
        }
    }

    /// Runs `start(state)` until it completes or the replica shuts down, restarting it with backoff
    /// if it panics.
    pub(crate) fn spawn_restarting<S, F>(
        &self,
        name: &'static str,
        state: &S,
        start: impl Fn(S) -> F + Send + 'static,
    ) where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let state = state.clone();
        self.spawn_restarting_boxed(name, Box::new(move || start(state.clone()).boxed()));
    }

    /// Runs a task until it completes or the replica shuts down. A panic stops the replica.
    pub(crate) fn spawn_essential(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.closing.clone().run_until_cancelled_owned(task);
        self.spawn_self_stopping(name, task.map(drop));
    }

    /// Runs a task that handles its own shutdown, such as a server that drains in-flight requests.
    /// A panic stops the replica, because such tasks own a port or file.
    pub(crate) fn spawn_self_stopping(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn(self.stop_on_panic(name, task.boxed()));
    }

    /// Wraps a separately spawned task so that a panic stops the replica.
    pub(crate) fn stop_on_panic(
        &self,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let failures = Arc::clone(&self.failures);
        Box::pin(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                let message = panic_message(panic.as_ref());
                let reason = format!(
                    "task {name} panicked: {message}. Restart the replica, and please report \
                     this bug"
                );
                error!(error = reason, "stopping this replica");
                failures.fatal.send_replace(Some(reason));
            }
        })
    }

    pub(crate) fn failures(&self) -> &Arc<TaskFailures> {
        &self.failures
    }

    /// Waits for all tasks to exit.
    pub(crate) async fn wait(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn spawn_restarting_boxed(
        &self,
        name: &'static str,
        mut start: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>,
    ) {
        let failures = Arc::clone(&self.failures);
        self.spawn_essential(name, async move {
            let mut backoff = Backoff::new(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX);
            let mut started = Instant::now();
            while let Err(panic) = AssertUnwindSafe(start()).catch_unwind().await {
                failures.record_restart(name, panic.as_ref());
                // A task that ran for a long time isn't crash-looping, so reset its backoff.
                if started.elapsed() > FAILURE_RETENTION {
                    backoff.reset();
                }
                let delay = backoff.next(&mut rand::rng());
                sleep(delay).await;
                started = Instant::now();
            }
        });
    }
}

impl TaskFailures {
    /// Like [`Supervisor::spawn_restarting`], but for blocking work on the current thread.
    pub(crate) fn restart_on_panic(&self, name: &'static str, mut work: impl FnMut()) {
        let mut backoff = Backoff::new(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX);
        while let Err(panic) = catch_unwind(AssertUnwindSafe(&mut work)) {
            self.record_restart(name, panic.as_ref());
            std::thread::sleep(backoff.next(&mut rand::rng()));
        }
    }

    fn record_restart(&self, name: &'static str, panic: &(dyn Any + Send)) {
        let message = panic_message(panic);
        error!(task = name, error = message, "task panicked; restarting it");
        self.restarted.lock().insert(
            name,
            LastPanic {
                at: Instant::now(),
                message,
            },
        );
    }

    /// Returns the name and panic message of each task restarted in the last ten minutes.
    pub(crate) fn recent(&self) -> Vec<(&'static str, String)> {
        let restarted = self.restarted.lock();
        restarted
            .iter()
            .filter(|(_, panic)| panic.at.elapsed() < FAILURE_RETENTION)
            .map(|(name, panic)| (*name, panic.message.clone()))
            .collect()
    }

    /// Subscribes to the error that's set when a panic stops the replica.
    pub(crate) fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.fatal.subscribe()
    }
}

/// Returns an interval that delays missed ticks instead of bursting to catch up.
pub(crate) fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Returns a child task's output, or `None` if it was canceled.
///
/// # Panics
///
/// Resumes the child's panic so that the supervisor sees it.
pub(crate) fn propagate_panic<T>(result: Result<T, JoinError>) -> Option<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => Some(value),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_canceled)) => None,
    }
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
        .to_owned()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::task::spawn;

    use super::*;

    fn supervisor() -> Supervisor {
        Supervisor::new(CancellationToken::new(), Arc::default())
    }

    #[tokio::test(start_paused = true)]
    async fn child_panic_restarts_the_task_with_backoff_and_is_reported() {
        let (supervisor, (sender, mut starts)) = (supervisor(), mpsc::unbounded_channel());
        supervisor.spawn_restarting("rollouts", &sender, |sender| async move {
            sender.send(Instant::now()).unwrap();
            propagate_panic::<()>(spawn(async { panic!("a bug") }).await);
        });
        let mut times = Vec::new();
        for _ in 0..12 {
            times.push(starts.recv().await.unwrap());
        }
        assert!(
            times[1] - times[0] <= RESTART_BACKOFF_MIN
                && times[11] - times[10] >= RESTART_BACKOFF_MAX / 2
        );
        assert_eq!(
            supervisor.failures.recent(),
            [("rollouts", "a bug".to_owned())]
        );
        assert_eq!(*supervisor.failures.fatal().borrow(), None);

        supervisor.closing.cancel();
        supervisor.wait().await;
        sleep(FAILURE_RETENTION).await;
        assert_eq!(supervisor.failures.recent(), []);
    }

    #[test]
    fn thread_continues_after_a_panic_and_is_reported() {
        let (failures, mut starts) = (TaskFailures::default(), 0);
        failures.restart_on_panic("audit", || {
            starts += 1;
            assert!(starts > 1, "a bug");
        });
        assert_eq!(starts, 2);
        assert_eq!(failures.recent(), [("audit", "a bug".to_owned())]);
    }

    #[tokio::test]
    async fn essential_task_panic_stops_the_replica() {
        let supervisor = supervisor();
        supervisor.spawn_essential("lessor", async { panic!("a bug") });
        supervisor.wait().await;
        let reason = supervisor.failures.fatal().borrow().clone().unwrap();
        assert!(
            reason.starts_with("task lessor panicked: a bug"),
            "{reason}"
        );
    }
}
