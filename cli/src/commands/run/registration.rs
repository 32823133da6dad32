//! Registers, drains and deregisters the instance, until it has the desired status.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use trimtab_client::{Error, Readiness, Registration, RegistrationBuilder};

use crate::commands::run::event::{DesiredStatus, RegistryEvent};
use crate::commands::run::termination::Rejection;

/// The time limit of one attempt to register.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds of the wait between attempts. The wait doubles after each failed attempt.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// How long an attempt to register may continue after the desired status has changed. If the
/// attempt succeeds, the task needs its registration in order to drain or deregister the instance.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that manages the registration of one instance.
pub(crate) struct RegistrationTask {
    instance: RegistrationBuilder,
    drain_timeout: Duration,
    desired: watch::Receiver<DesiredStatus>,
    events: mpsc::Sender<RegistryEvent>,
    registered: Option<Registered>,
    backoff: Duration,
}

/// The current registration.
struct Registered {
    registration: Registration,
    /// The readiness that the registry has. `None` after a failed change, because the registry may
    /// then have either the old or the new readiness.
    readiness: Option<Readiness>,
    /// Why the instance is not ready, as last sent to the registry. Empty if no reason was sent.
    reason: String,
    /// Whether [`RegistryEvent::Registered`] was sent.
    was_ready: bool,
    /// Whether [`RegistryEvent::Retired`] was sent.
    retired: bool,
    /// Whether [`RegistryEvent::Unavailable`] was sent last.
    is_unavailable: bool,
}

impl Registered {
    async fn next_event(&mut self) -> RegistryEvent {
        tokio::select! {
            () = self.registration.shutdown_requested(), if !self.retired => {
                self.retired = true;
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

    /// Runs until the sender of the desired status is dropped.
    pub(crate) async fn run(mut self) {
        // There is nothing to do until the program is started.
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

    /// Applies the desired status. Returns false if it must be tried again.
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

    /// Waits for another desired status, an event, or the next attempt. Returns false if the task
    /// must end.
    async fn wait(&mut self, is_done: bool) -> bool {
        // Many programs may wait for the same registry. A random pause keeps them from all retrying
        // at the same moment.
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

    /// Makes one attempt to register. Returns false if it must be tried again.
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
                // `changed` has marked the new status as seen. Mark it as new again, so that `wait`
                // returns at once and the status is applied.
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
                    retired: false,
                    is_unavailable: false,
                });
                self.send(event).await;
            }
            Some(Err(error)) => return self.on_registration_error(error).await,
            // The attempt was abandoned for a new desired status, so it is not repeated.
            None => {}
        }
        true
    }

    /// Reports a failed registration. Returns true for a rejection, which is not tried again.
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

    /// Registers the instance if necessary, and sends its readiness. Returns false if this must be
    /// tried again.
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
                // As in `register`, the new status must stay visible to `wait`.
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
        // This fails only if the supervisor has ended, and then no one needs the event.
        let _ = self.events.send(event).await;
    }
}
