//! Reconciles the instance's registration with the supervisor's desired status.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use trimtab_client::{Error, Readiness, Registration, RegistrationBuilder};

use crate::commands::run::event::{DesiredStatus, RegistryEvent};
use crate::commands::run::termination::Rejection;

/// Timeout for each registration attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial retry delay, which doubles after each failure up to [`BACKOFF_MAX`].
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// How long to let an in-flight registration finish after the desired status changes. The
/// registration may still succeed, and the instance can't be drained or deregistered without the
/// resulting handle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Registers, drains and deregisters one instance, retrying with backoff.
pub(crate) struct RegistrationTask {
    instance: RegistrationBuilder,
    drain_timeout: Duration,
    desired: watch::Receiver<DesiredStatus>,
    events: mpsc::Sender<RegistryEvent>,
    registered: Option<Registered>,
    backoff: Duration,
}

/// A live registration and what has been reported about it so far.
struct Registered {
    registration: Registration,
    /// The readiness last confirmed by the registry. `None` after a failed update, which may or may
    /// not have been applied.
    readiness: Option<Readiness>,
    /// Why the instance is not ready, as last sent to the registry. Empty if no reason was sent.
    reason: String,
    /// Whether [`RegistryEvent::Registered`] was sent.
    was_ready: bool,
    /// Whether [`RegistryEvent::Retired`] was sent.
    is_retired: bool,
    /// Whether the latest availability event was [`RegistryEvent::Unavailable`].
    is_unavailable: bool,
}

impl Registered {
    async fn next_event(&mut self) -> RegistryEvent {
        tokio::select! {
            () = self.registration.shutdown_requested(), if !self.is_retired => {
                self.is_retired = true;
                RegistryEvent::Retired
            }
            reason = self.registration.registry_unavailable(), if !self.is_unavailable => {
                self.is_unavailable = true;
                RegistryEvent::Unavailable(reason)
            }
            () = self.registration.registry_available(), if self.is_unavailable => {
                self.is_unavailable = false;
                RegistryEvent::Available
            }
        }
    }
}

impl RegistrationTask {
    pub(crate) fn new(
        instance: RegistrationBuilder,
        drain_timeout: Duration,
        desired: watch::Receiver<DesiredStatus>,
        events: mpsc::Sender<RegistryEvent>,
    ) -> Self {
        Self {
            instance: instance.startup_timeout(ATTEMPT_TIMEOUT),
            drain_timeout,
            desired,
            events,
            registered: None,
            backoff: BACKOFF_INITIAL,
        }
    }

    /// Runs until the `desired` channel closes.
    pub(crate) async fn run(mut self) {
        // There is nothing to register until the child has started.
        if self.desired.changed().await.is_err() {
            return;
        }
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let is_done = self.apply(desired).await;
            if !self.wait(is_done).await {
                return;
            }
        }
    }

    /// Applies the desired status. Returns `false` if a retry is needed.
    async fn apply(&mut self, desired: DesiredStatus) -> bool {
        match desired {
            DesiredStatus::Absent => self.deregister(None).await,
            DesiredStatus::Exited(exit) => self.deregister(Some(exit.code())).await,
            DesiredStatus::Draining => {
                self.drain().await;
                true
            }
            DesiredStatus::Ready => self.set_readiness(Readiness::Ready, String::new()).await,
            DesiredStatus::Unready(reason) => self.set_readiness(Readiness::Starting, reason).await,
        }
    }

    /// Waits for a new desired status, a registry event or the next retry. Returns `false` if the
    /// task should exit.
    async fn wait(&mut self, is_done: bool) -> bool {
        // Add jitter so that instances waiting on the same registry don't all retry at once.
        let backoff = self.backoff.mul_f64(rand::random_range(0.5..=1.0));
        self.backoff = if is_done {
            BACKOFF_INITIAL
        } else {
            (self.backoff * 2).min(BACKOFF_MAX)
        };

        let registered = &mut self.registered;
        let event = async {
            match registered {
                Some(registered) => registered.next_event().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = self.desired.changed() => return changed.is_ok(),
            event = event => self.send(event).await,
            () = sleep(backoff), if !is_done => {}
        }
        true
    }

    /// Makes one registration attempt. Returns `false` if a retry is needed.
    async fn register(&mut self, readiness: Readiness) -> bool {
        let is_ready = readiness == Readiness::Ready;
        let (instance, event) = if is_ready {
            (self.instance.clone(), RegistryEvent::Registered)
        } else {
            (self.instance.clone().starting(), RegistryEvent::Announced)
        };

        let start = instance.start();
        tokio::pin!(start);
        let started = tokio::select! {
            started = &mut start => Some(started),
            _ = self.desired.changed() => {
                // `changed` consumed the notification. Restore it so that `wait` returns
                // immediately and the new status is applied.
                self.desired.mark_changed();
                timeout(SETTLE_TIMEOUT, start).await.ok()
            }
        };

        match started {
            Some(Ok(registration)) => {
                self.registered = Some(Registered {
                    registration,
                    readiness: Some(readiness),
                    reason: String::new(),
                    was_ready: is_ready,
                    is_retired: false,
                    is_unavailable: false,
                });
                self.send(event).await;
            }
            Some(Err(error)) => return self.on_registration_error(error).await,
            // A new desired status superseded this attempt, so don't retry it.
            None => {}
        }
        true
    }

    /// Reports a registration failure. Returns `true` for a rejection, which isn't retried.
    async fn on_registration_error(&self, error: Error) -> bool {
        let rejection = match error {
            Error::Rejected(reason) => Rejection::Denied(reason.message),
            Error::Invalid(reason) => Rejection::Invalid(reason.message),
            error => {
                self.send(RegistryEvent::RegistrationFailed(error.to_string()))
                    .await;
                return false;
            }
        };
        self.send(RegistryEvent::Rejected(rejection)).await;
        true
    }

    /// Updates the instance's readiness, registering it first if necessary. Returns `false` if a
    /// retry is needed.
    async fn set_readiness(&mut self, readiness: Readiness, reason: String) -> bool {
        if self.registered.is_none() && !self.register(readiness).await {
            return false;
        }
        // The registration was rejected or abandoned, so there is no readiness to send.
        let Some(registered) = &mut self.registered else {
            return true;
        };
        if registered.readiness == Some(readiness) && registered.reason == reason {
            return true;
        }

        registered.readiness = None;
        let result = if readiness == Readiness::Ready {
            registered.registration.set_readiness(readiness).await
        } else {
            registered.registration.set_not_ready(&reason).await
        };

        match result {
            Ok(()) => {
                registered.reason = reason;
                registered.readiness = Some(readiness);
                if readiness == Readiness::Ready && !registered.was_ready {
                    registered.was_ready = true;
                    self.send(RegistryEvent::Registered).await;
                }
                true
            }
            Err(error) => {
                self.send(RegistryEvent::StatusUpdateFailed(error.to_string()))
                    .await;
                false
            }
        }
    }

    async fn drain(&mut self) {
        let Some(registered) = &self.registered else {
            return self.send(RegistryEvent::Drained(Ok(Vec::new()))).await;
        };

        let drained = tokio::select! {
            drained = registered.registration.stop_traffic(self.drain_timeout) => drained,
            _ = self.desired.changed() => {
                // Restore the notification so that `wait` sees the new status.
                self.desired.mark_changed();
                return;
            }
        };

        let laggards = match drained {
            Ok(drained) if !drained.complete && drained.laggards.is_empty() => {
                Err("some callers may not be connected to the registry".to_owned())
            }
            Ok(drained) => Ok(drained.laggards),
            Err(error) => Err(error.to_string()),
        };
        self.send(RegistryEvent::Drained(laggards)).await;
    }

    async fn deregister(&mut self, exit_code: Option<u8>) -> bool {
        let registration = self
            .registered
            .take()
            .map(|registered| registered.registration);
        let result = match (registration, exit_code) {
            (Some(registration), Some(code)) => registration.deregister_exited(code.into()).await,
            (Some(registration), None) => registration.deregister().await,
            (None, _) => Ok(()),
        };
        self.send(RegistryEvent::Deregistered(
            result.map_err(|error| error.to_string()),
        ))
        .await;
        true
    }

    async fn send(&self, event: RegistryEvent) {
        // Sending only fails after the supervisor has exited, when the event no longer matters.
        let _ = self.events.send(event).await;
    }
}
