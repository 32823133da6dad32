//! Lets an application take its instance in and out of rotation.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::registration::{Readiness, Registration};

/// The minimum time between readiness updates. Each update writes to the registry and sends a new
/// view to every caller, so a flapping health check must be rate limited.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Controls whether an instance receives traffic. Clones share the same state, which stays in
/// effect if they're all dropped.
///
/// ```no_run
/// # use trimtab_client::{Client, Error, ReadinessHandle};
/// # async fn run(client: Client) -> Result<(), Error> {
/// let readiness = ReadinessHandle::not_ready("loading the cache");
/// let instance = client.instance("prices").readiness(&readiness).bind("0.0.0.0:8080").await?;
///
/// // Later, from any task or thread:
/// readiness.set_ready();
/// readiness.set_not_ready("the disk is full");
/// # Ok(())
/// # }
/// ```
///
/// Changes are sent in the background, at most once a second. If the registry is unavailable,
/// callers keep using the old state, and the latest one is sent when it recovers. The server keeps
/// running either way.
///
/// **Use this for instance-local failures only.** If every instance in a release goes unready, its
/// traffic fails over to another release, even a new one that you haven't given any traffic. If
/// there is none, all requests fail, even those that don't need the failed dependency.
///
/// If `trimtab run` or Kubernetes registers the process, their readiness probe decides instead.
/// Serve [`is_ready`](Self::is_ready) from the endpoint that they probe.
#[derive(Debug, Clone)]
pub struct ReadinessHandle(watch::Sender<State>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Ready,
    NotReady(String),
}

impl ReadinessHandle {
    /// Creates a handle that starts out ready.
    pub fn ready() -> Self {
        Self(watch::Sender::new(State::Ready))
    }

    /// Creates a handle for an instance that has to warm up first.
    pub fn not_ready(reason: impl Into<String>) -> Self {
        Self(watch::Sender::new(State::NotReady(reason.into())))
    }

    /// Puts the instance into rotation, unless it's draining.
    pub fn set_ready(&self) {
        self.set(State::Ready);
    }

    /// Takes the instance out of rotation, without affecting in-flight requests. `trimtab status`
    /// shows the first 512 bytes of `reason`.
    pub fn set_not_ready(&self, reason: impl Into<String>) {
        self.set(State::NotReady(reason.into()));
    }

    /// Returns the most recently set state, which may not have reached the registry yet.
    pub fn is_ready(&self) -> bool {
        *self.0.borrow() == State::Ready
    }

    fn set(&self, state: State) {
        self.0.send_if_modified(|current| {
            let is_new = *current != state;
            *current = state;
            is_new
        });
    }

    /// Keeps the registration up to date. Never returns.
    pub(super) async fn report(&self, registration: &Registration) {
        let mut states = self.0.subscribe();
        states.mark_changed();

        while states.changed().await.is_ok() {
            let state = states.borrow_and_update().clone();
            let result = match &state {
                State::Ready => registration.set_readiness(Readiness::Ready).await,
                State::NotReady(reason) => registration.set_not_ready(reason).await,
            };

            if let Err(error) = result {
                tracing::warn!(%error, ?state, "failed to report readiness; retrying");
                states.mark_changed();
            }
            sleep(UPDATE_INTERVAL).await;
        }
    }
}
