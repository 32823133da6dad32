//! Limits that all connections of one identity share. A client cannot avoid them with more
//! connections.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::PollSemaphore;
use trimtab_tls::Identity;

/// Maximum number of tasks of an identity in Tokio's run queue. With fewer, each write to a
/// connection has fewer responses.
const RUNNABLE_TASKS_MAX: usize = 64;

/// Maximum number of services whose acks the `Routing.Acks` streams of an identity collect at once.
/// A collection has a list of all callers in memory.
const ACK_COLLECTIONS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct IdentityLimits {
    runnable: Arc<Semaphore>,
    ack_collections: Semaphore,
}

/// The limits of each connected identity. `None` stands for all clients without a certificate.
#[derive(Debug, Default)]
pub(crate) struct LimitsByIdentity(Mutex<HashMap<Option<Identity>, Weak<IdentityLimits>>>);

impl IdentityLimits {
    /// Runs a task of this identity. Tokio runs tasks in the order in which they were woken.
    /// Without a limit, a keepalive of another identity would wait for each of thousands of
    /// streams.
    pub(crate) async fn run<F: Future>(&self, task: F) -> F::Output {
        let mut task = pin!(task);
        let mut runnable = PollSemaphore::new(Arc::clone(&self.runnable));
        let mut permit = None;
        poll_fn(|context| {
            if let Some(_permit) = permit.take() {
                return task.as_mut().poll(context);
            }
            // The task keeps the permit while it goes through the run queue once more.
            permit = Some(ready!(runnable.poll_acquire(context)));
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }

    /// Waits until a stream may collect the acks of this number of services.
    pub(crate) async fn collect_acks(&self, services: usize) -> Option<SemaphorePermit<'_>> {
        // It fails only for a closed semaphore.
        self.ack_collections
            .acquire_many(services.min(ACK_COLLECTIONS_MAX) as u32)
            .await
            .ok()
    }
}

impl LimitsByIdentity {
    pub(crate) fn of(&self, identity: Option<&Identity>) -> Arc<IdentityLimits> {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, limits| limits.strong_count() > 0);
        }
        let known = all.entry(identity.cloned()).or_default();
        let limits = known.upgrade().unwrap_or_else(|| {
            Arc::new(IdentityLimits {
                runnable: Arc::new(Semaphore::new(RUNNABLE_TASKS_MAX)),
                ack_collections: Semaphore::new(ACK_COLLECTIONS_MAX),
            })
        });
        *known = Arc::downgrade(&limits);
        limits
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn task_does_not_wait_for_all_tasks_of_another_identity() {
        const TASKS: usize = 100 * RUNNABLE_TASKS_MAX;
        let (all, done) = (LimitsByIdentity::default(), Arc::new(AtomicUsize::new(0)));
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            let (limits, done) = (all.of(None), Arc::clone(&done));
            let work = async move { done.fetch_add(1, Ordering::Relaxed) };
            tasks.spawn(async move { limits.run(work).await });
        }
        let counted = Arc::clone(&done);
        let other = tokio::spawn(async move {
            yield_now().await;
            counted.load(Ordering::Relaxed)
        });
        let before = other.await.expect("no panic");
        assert!(before <= 2 * RUNNABLE_TASKS_MAX, "{before}");
        assert_eq!(tasks.join_all().await.len(), TASKS);
    }
}
