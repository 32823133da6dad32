//! Reconciles the instance's registration with the supervisor's desired status.

use std::ops::ControlFlow;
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

/// How long to wait for an in-flight registration request after the desired status changes.
///
/// The registry may still accept the request. If it does, this task needs the resulting handle to
/// drain or deregister the instance.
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

/// The outcome of an attempt to apply the desired status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The attempt succeeded, or there is no point in repeating it.
    Done,
    NeedsRetry,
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
            let attempt = self.apply(desired).await;
            if self.wait(attempt).await.is_break() {
                return;
            }
        }
    }

    /// Applies the desired status.
    async fn apply(&mut self, desired: DesiredStatus) -> Attempt {
        match desired {
            DesiredStatus::Absent => self.deregister(None).await,
            DesiredStatus::Exited(exit) => self.deregister(Some(exit.code())).await,
            DesiredStatus::Draining => {
                self.drain().await;
                Attempt::Done
            }
            DesiredStatus::Ready => self.set_readiness(Readiness::Ready, String::new()).await,
            DesiredStatus::Unready(reason) => self.set_readiness(Readiness::Starting, reason).await,
        }
    }

    /// Waits for a new desired status, a registry event or the next retry. Breaks if the task
    /// should exit.
    async fn wait(&mut self, attempt: Attempt) -> ControlFlow<()> {
        // Add jitter so that instances waiting on the same registry don't all retry at once.
        let backoff = self.backoff.mul_f64(rand::random_range(0.5..=1.0));
        self.backoff = match attempt {
            Attempt::Done => BACKOFF_INITIAL,
            Attempt::NeedsRetry => (self.backoff * 2).min(BACKOFF_MAX),
        };

        let registered = &mut self.registered;
        let event = async {
            match registered {
                Some(registered) => registered.next_event().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = self.desired.changed() => {
                if changed.is_err() {
                    return ControlFlow::Break(());
                }
            }
            event = event => self.send(event).await,
            () = sleep(backoff), if attempt == Attempt::NeedsRetry => {}
        }
        ControlFlow::Continue(())
    }

    /// Makes one registration attempt.
    async fn register(&mut self, readiness: Readiness) -> Attempt {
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
        Attempt::Done
    }

    /// Reports a registration failure. Rejections aren't retried.
    async fn on_registration_error(&self, error: Error) -> Attempt {
        let rejection = match error {
            Error::Rejected(reason) => Rejection::Denied(reason.message),
            Error::Invalid(reason) => Rejection::Invalid(reason.message),
            error => {
                self.send(RegistryEvent::RegistrationFailed(error.to_string()))
                    .await;
                return Attempt::NeedsRetry;
            }
        };
        self.send(RegistryEvent::Rejected(rejection)).await;
        Attempt::Done
    }

    /// Updates the instance's readiness, registering it first if necessary.
    async fn set_readiness(&mut self, readiness: Readiness, reason: String) -> Attempt {
        if self.registered.is_none() && self.register(readiness).await == Attempt::NeedsRetry {
            return Attempt::NeedsRetry;
        }
        // The registration was rejected or abandoned, so there is no readiness to send.
        let Some(registered) = &mut self.registered else {
            return Attempt::Done;
        };
        if registered.readiness == Some(readiness) && registered.reason == reason {
            return Attempt::Done;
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
                Attempt::Done
            }
            Err(error) => {
                self.send(RegistryEvent::StatusUpdateFailed(error.to_string()))
                    .await;
                Attempt::NeedsRetry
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

    async fn deregister(&mut self, exit_code: Option<u8>) -> Attempt {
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
        Attempt::Done
    }

    async fn send(&self, event: RegistryEvent) {
        // Sending only fails after the supervisor has exited, when the event no longer matters.
        let _ = self.events.send(event).await;
    }
}
