//! Starts the background tasks of a replica, and decides what happens when one of them panics.
//!
//! All replicas run the same tasks on the same data, so a panic in one of them is likely to happen
//! in all. If each such panic stopped its replica, one bug could stop the whole registry. So most
//! tasks are restarted, and raise an alarm. Only a task without which the replica would mislead its
//! clients stops the replica.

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

/// The bounds of the pause before a task is restarted.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(200);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A panic is shown for this time.
const FAILURE_RETENTION: Duration = Duration::from_secs(10 * 60);

/// The background tasks of one replica.
#[derive(Debug)]
pub(crate) struct Supervisor {
    tasks: TaskTracker,
    /// Cancels the tasks that do not end by themselves.
    closing: CancellationToken,
    failures: Arc<TaskFailures>,
}

/// The panics of the tasks.
#[derive(Debug, Default)]
pub struct TaskFailures {
    /// The last panic of each task that was restarted, by the name of the task.
    restarted: Mutex<BTreeMap<&'static str, LastPanic>>,
    /// Why the replica must stop.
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

    /// Runs the task that `start` makes of `state`, until it returns or the replica closes. After a
    /// panic, it waits and starts a new one.
    pub(crate) fn restarting<S, F>(
        &self,
        name: &'static str,
        state: &S,
        start: impl Fn(S) -> F + Send + 'static,
    ) where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let state = state.clone();
        self.spawn_restarting(name, Box::new(move || start(state.clone()).boxed()));
    }

    /// Runs a task until it returns or the replica closes. A panic stops the replica.
    pub(crate) fn essential(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.closing.clone().run_until_cancelled_owned(task);
        self.self_stopping(name, task.map(drop));
    }

    /// Runs a task that ends by itself when the replica stops, such as a server that first finishes
    /// its requests. A panic stops the replica, because such a task owns a port or a file.
    pub(crate) fn self_stopping(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn(self.stop_on_panic(name, task.boxed()));
    }

    /// Wraps a task that the caller spawns itself, so that its panic stops the replica.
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
                    "the task {name} has panicked: {message}. Start the replica again, and please report this"
                );
                error!(error = reason, "this replica stops");
                failures.fatal.send_replace(Some(reason));
            }
        })
    }

    pub(crate) fn failures(&self) -> &Arc<TaskFailures> {
        &self.failures
    }

    /// Waits until all tasks have ended.
    pub(crate) async fn wait(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn spawn_restarting(
        &self,
        name: &'static str,
        mut start: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>,
    ) {
        let failures = Arc::clone(&self.failures);
        self.essential(name, async move {
            let mut backoff = Backoff::new(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX);
            let mut started = Instant::now();
            while let Err(panic) = AssertUnwindSafe(start()).catch_unwind().await {
                failures.record_restart(name, panic.as_ref());
                // A task that ran for a long time is not in a loop of panics, so it is restarted
                // after the shortest pause.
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
    /// As [`Supervisor::restarting`], for blocking work on the current thread.
    pub(crate) fn restart_on_panic(&self, name: &'static str, mut work: impl FnMut()) {
        let mut backoff = Backoff::new(RESTART_BACKOFF_MIN, RESTART_BACKOFF_MAX);
        while let Err(panic) = catch_unwind(AssertUnwindSafe(&mut work)) {
            self.record_restart(name, panic.as_ref());
            std::thread::sleep(backoff.next(&mut rand::rng()));
        }
    }

    fn record_restart(&self, name: &'static str, panic: &(dyn Any + Send)) {
        let message = panic_message(panic);
        error!(
            task = name,
            error = message,
            "a task has panicked, and is restarted"
        );
        self.restarted.lock().insert(
            name,
            LastPanic {
                at: Instant::now(),
                message,
            },
        );
    }

    /// The name and the panic message of each task that was restarted in the last ten minutes.
    pub(crate) fn recent(&self) -> Vec<(&'static str, String)> {
        let restarted = self.restarted.lock();
        restarted
            .iter()
            .filter(|(_, panic)| panic.at.elapsed() < FAILURE_RETENTION)
            .map(|(name, panic)| (*name, panic.message.clone()))
            .collect()
    }

    /// Why the replica must stop, once that is so.
    pub(crate) fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.fatal.subscribe()
    }
}

/// A timer for periodic work. After a slow round it waits a whole period, and does not catch up.
pub(crate) fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The result of a child task, or `None` if it was cancelled. Its panic continues in the parent, so
/// that the supervisor sees it.
pub(crate) fn propagate_panic<T>(result: Result<T, JoinError>) -> Option<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => Some(value),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_cancelled)) => None,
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
    async fn task_whose_child_panics_is_restarted_ever_more_slowly_and_is_reported() {
        let (supervisor, (sender, mut starts)) = (supervisor(), mpsc::unbounded_channel());
        supervisor.restarting("judge", &sender, |sender| async move {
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
            [("judge", "a bug".to_owned())]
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
    async fn panic_of_an_essential_task_stops_the_replica() {
        let supervisor = supervisor();
        supervisor.essential("lessor", async { panic!("a bug") });
        supervisor.wait().await;
        let reason = supervisor.failures.fatal().borrow().clone().unwrap();
        assert!(
            reason.starts_with("the task lessor has panicked: a bug"),
            "{reason}"
        );
    }
}
