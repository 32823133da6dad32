//! Shares a client's subscriptions between the watch task and its balancers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use trimtab_client_core::load_report::Loads;
use trimtab_client_core::watch::protocol::{DisconnectReason, Event, WatchProtocol};
use trimtab_client_core::watch::subscriptions::{Source, SubscriberId, Subscriptions, ViewState};
use trimtab_proto::v1::WatchResponse;

use crate::error::{AttemptErrors, Error};

/// A client's watched services, updated by the watch stream and read by balancers.
#[derive(Debug, Default)]
pub(crate) struct SharedSubscriptions {
    inner: Mutex<Inner>,
    /// Notified when a service is added or removed, or a balancer uses a new view.
    pub(crate) changed: Notify,
    /// Notified when a service is no longer watched.
    pub(crate) watch_ended: Notify,
    /// Per-replica errors while TLS authentication with the registry is failing. Republished after
    /// every failed attempt to wake `wait_for_auth_error`.
    auth_errors: watch::Sender<Option<AttemptErrors>>,
}

#[derive(Debug, Default)]
struct Inner {
    subscriptions: Subscriptions,
    /// Broadcasts each service's latest state to its subscribers.
    view_senders: BTreeMap<Arc<str>, watch::Sender<ViewState>>,
}

/// A balancer's subscription to a service. The watch ends when the service's last subscription is
/// dropped.
#[derive(Debug)]
pub(crate) struct Subscription {
    shared: Arc<SharedSubscriptions>,
    service: Arc<str>,
    subscriber: SubscriberId,
    loads: Arc<Loads>,
    view_state: watch::Receiver<ViewState>,
}

// === impl SharedSubscriptions ===

impl SharedSubscriptions {
    /// Subscribes to a service.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the name is invalid or the client is watching too many
    /// services.
    pub(crate) fn subscribe(self: &Arc<Self>, service: &Arc<str>) -> Result<Subscription, Error> {
        let mut inner = self.lock();
        let subscriber = inner.subscriptions.subscribe(service)?;

        let watched = inner.subscriptions.get(service);
        let loads = watched.map(|watched| Arc::clone(watched.loads()));
        let sender = inner.view_senders.entry(Arc::clone(service)).or_default();
        let subscription = Subscription {
            shared: Arc::clone(self),
            service: Arc::clone(service),
            subscriber,
            loads: loads.unwrap_or_else(|| Arc::new(Loads::new(service))),
            view_state: sender.subscribe(),
        };
        drop(inner);
        self.changed.notify_one();
        Ok(subscription)
    }

    /// Calls `read` with the subscriptions locked.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&Subscriptions) -> R) -> R {
        read(&self.lock().subscriptions)
    }

    /// See [`Subscriptions::take_unwatched_loads`].
    pub(crate) fn take_unwatched_loads(&self) -> Vec<Arc<Loads>> {
        self.lock().subscriptions.take_unwatched_loads()
    }

    /// See [`Subscriptions::take_all_loads`].
    pub(crate) fn take_all_loads(&self) -> Vec<Arc<Loads>> {
        self.lock().subscriptions.take_all_loads()
    }

    /// Passes a response to the protocol and publishes any resulting view change.
    ///
    /// Returns the load report interval if the response established the stream.
    pub(crate) fn on_response(
        &self,
        protocol: &mut WatchProtocol,
        now: Duration,
        response: WatchResponse,
    ) -> Result<Option<Duration>, DisconnectReason> {
        let mut inner = self.lock();
        let subscriptions = &mut inner.subscriptions;
        match protocol.on_response(subscriptions, now, response, &mut rand::rng())? {
            Some(Event::Established(interval)) => return Ok(Some(interval)),
            Some(Event::ViewChanged(service)) => inner.publish(&service),
            None => {}
        }
        Ok(None)
    }

    /// Sets or clears the registry's TLS errors, logging a warning when they first appear.
    pub(crate) fn set_auth_errors(&self, errors: Option<AttemptErrors>) {
        let was_failing = self.auth_errors.send_replace(errors.clone()).is_some();
        if !was_failing && let Some(errors) = errors {
            tracing::warn!("TLS authentication with the registry failed{errors}; retrying");
        }
    }

    /// Installs a cached view if the registry hasn't responded yet. Returns `true` if the view was
    /// installed.
    pub(crate) fn use_cached_view(&self, service: &str, cached: ViewState) -> bool {
        let mut inner = self.lock();
        let is_used = inner.subscriptions.use_cached_view(service, cached);
        if is_used {
            inner.publish(service);
        }
        is_used
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

// === impl Inner ===

impl Inner {
    fn publish(&self, service: &str) {
        let watched = self.subscriptions.get(service);
        if let (Some(sender), Some(watched)) = (self.view_senders.get(service), watched) {
            sender.send_replace(watched.state().clone());
        }
    }
}

// === impl Subscription ===

impl Subscription {
    pub(crate) fn service(&self) -> &Arc<str> {
        &self.service
    }

    /// Returns a receiver for the service's state. The channel closes when the service's last
    /// balancer is dropped.
    pub(crate) fn view_state(&self) -> watch::Receiver<ViewState> {
        self.view_state.clone()
    }

    /// Returns an error if TLS authentication with the registry is currently failing.
    pub(crate) fn auth_error(&self) -> Option<Error> {
        let errors = self.shared.auth_errors.borrow().clone()?;
        Some(Error::Unauthenticated {
            request: "Watch",
            errors,
        })
    }

    /// Waits for the next TLS authentication failure.
    ///
    /// Earlier failures are ignored, because the certificate files may have been fixed since.
    pub(crate) async fn wait_for_auth_error(&self) -> Error {
        let mut auth_errors = self.shared.auth_errors.subscribe();
        while auth_errors.changed().await.is_ok() {
            if let Some(error) = self.auth_error() {
                return error;
            }
        }
        Error::Closed
    }

    pub(crate) fn loads(&self) -> &Arc<Loads> {
        &self.loads
    }

    /// Reports that this balancer now routes with `revision`, so that the watch stream can ack the
    /// revision.
    pub(crate) fn mark_view_applied(&self, revision: u64, source: Source) {
        let subscriptions = &mut self.shared.lock().subscriptions;
        subscriptions.mark_view_applied(&self.service, self.subscriber, revision, source);
        self.shared.changed.notify_one();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut inner = self.shared.lock();
        let was_last_subscriber = inner
            .subscriptions
            .unsubscribe(&self.service, self.subscriber);
        if was_last_subscriber {
            inner.view_senders.remove(&self.service);
            self.shared.watch_ended.notify_one();
        }
        drop(inner);
        self.shared.changed.notify_one();
    }
}
