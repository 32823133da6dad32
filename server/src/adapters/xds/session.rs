//! Drives an xDS stream's state machine, feeding it requests and views and reporting its acks.

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::{Stream as _, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tokio_stream::wrappers::WatchStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};
use tracing::debug;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse};
use trimtab_registry::name::ServiceName;

use super::stream::{Action, Stream};
use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::snapshot_cache::{CacheLookup, SnapshotCache, TrackedService};
use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::{ConnectedCallers, ConnectionId};
use crate::callers::reports::totals::Reports;
use crate::callers::views::notifier::Notifier;
use crate::callers::views::store::{Subscription, Views};
use crate::net::admission::quota::Permit;
use crate::sparse_map;

/// Maximum number of service updates to process before yielding.
const CHANGES_PER_POLL: usize = 64;

/// Maximum number of requests to handle before yielding. Kept low because one request can subscribe
/// to 1,024 services.
const REQUESTS_PER_POLL: usize = 4;

/// How often to process service updates while a stream is blocked by backpressure.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Data shared by all streams.
#[derive(Clone, Debug)]
pub(super) struct SharedState {
    /// When the replica started. Streams measure time from this instant.
    pub(super) started: Instant,
    /// When the warmup period ends, if the registry was just created.
    pub(super) warmup_until: Option<Instant>,
    pub(super) views: Arc<Views>,
    pub(super) callers: Arc<ConnectedCallers>,
    pub(super) reports: Arc<Reports>,
    pub(super) snapshots: Arc<SnapshotCache>,
    /// Services that have an active alarm for failing requests.
    pub(super) failing: watch::Receiver<Arc<BTreeSet<ServiceName>>>,
}

/// An xDS stream. Dropped when the client disconnects.
pub(super) struct Session {
    shared: SharedState,
    client: Arc<ClientConnection>,
    requests: Streaming<DiscoveryRequest>,
    stream: Stream,
    notifier: Arc<Notifier>,
    services: HashMap<ServiceName, WatchedService>,
    /// The quota held for this stream's subscriptions.
    permit: Permit,
    /// Services whose instances use hostnames. These are refreshed after each lookup round.
    services_with_hostnames: BTreeSet<ServiceName>,
    /// Yields after each round of hostname lookups.
    lookups: WatchStream<u64>,
    /// The last value seen in [`SharedState::failing`]. Always empty for clients other than Envoy.
    failing: Arc<BTreeSet<ServiceName>>,
    failing_changes: WatchStream<Arc<BTreeSet<ServiceName>>>,
    /// Yields when the services or their namespaces change. `None` unless the client is a
    /// namespace's gateway.
    service_list: Option<WatchStream<u64>>,
    connection: Option<ConnectionId>,
    timer: Pin<Box<Sleep>>,
    has_ended: bool,
    /// An error from a background refresh, which terminates the stream on the next poll.
    error: Option<XdsError>,
    /// Wakes the stream's task. Note that the task only polls the session when flow control has
    /// room for another response.
    waker: Waker,
}

/// A service that the stream subscribes to.
struct WatchedService {
    subscription: Subscription,
    tracked: Arc<Mutex<TrackedService>>,
    /// When to rebuild the snapshot even if the view hasn't changed, measured from
    /// [`SharedState::started`].
    expires_at: Option<Duration>,
}

/// The reason that [`Session::handle_requests`] returned.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Requests {
    /// No requests are queued. The task will be woken when one arrives.
    Exhausted,
    /// The per-poll limit was reached, so more requests may be queued.
    LimitReached,
    /// The client has closed the stream.
    Closed,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(connection) = self.connection {
            // Mark the stream as broken rather than closed, because xDS clients keep using their
            // last routes while reconnecting.
            let now = self.shared.started.elapsed();
            self.shared
                .callers
                .mark_broken(now, connection, self.client.identity());
        }
        self.drop_subscriptions();
    }
}

impl Session {
    pub(super) fn new(
        shared: SharedState,
        client: Arc<ClientConnection>,
        permit: Permit,
        requests: Streaming<DiscoveryRequest>,
    ) -> Session {
        let warmup_until = shared.warmup_until.unwrap_or(shared.started);
        Session {
            services_with_hostnames: BTreeSet::new(),
            failing: Arc::default(),
            failing_changes: WatchStream::new(shared.failing.clone()),
            lookups: WatchStream::from_changes(shared.snapshots.hosts.rounds()),
            timer: Box::pin(sleep_until(shared.started)),
            stream: Stream::new(warmup_until.saturating_duration_since(shared.started)),
            notifier: Arc::new(Notifier::new(client.address)),
            shared,
            client,
            requests,
            services: HashMap::new(),
            permit,
            service_list: None,
            connection: None,
            has_ended: false,
            error: None,
            waker: Waker::noop().clone(),
        }
    }

    /// Converts the session into a stream of responses.
    ///
    /// A background task keeps the session up to date if the client stops reading. Without it,
    /// every stalled stream could pin a different old snapshot in memory.
    pub(super) fn responses(
        self,
    ) -> impl futures_util::Stream<Item = Result<DiscoveryResponse, Status>> {
        let session = Arc::new(Mutex::new(self));
        let weak = Arc::downgrade(&session);
        let refresh = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(REFRESH_INTERVAL).await;
                if let Some(session) = weak.upgrade()
                    && let Some(mut session) = session.try_lock()
                {
                    session.refresh();
                }
            }
        }));

        stream::poll_fn(move |context| {
            // Capture the handle so that the refresh task lives as long as the stream.
            let _keep = &refresh;
            let mut session = session.lock();
            session.waker.clone_from(context.waker());
            session.poll_next(context)
        })
    }

    /// Processes any updates that the stream's task hasn't picked up.
    fn refresh(&mut self) {
        if self.has_ended || self.error.is_some() || !self.notifier.has_more() {
            return;
        }

        let waker = self.waker.clone();
        if let Err(error) = self.read_changes(&mut Context::from_waker(&waker)) {
            self.drop_subscriptions();
            self.error = Some(error);
        }
        waker.wake();
    }

    /// Drops all subscriptions and frees their memory.
    fn drop_subscriptions(&mut self) {
        self.services.clear();
        self.stream = Stream::default();
        self.shared.snapshots.evict_unused();
    }

    /// Handles up to [`REQUESTS_PER_POLL`] queued requests.
    fn handle_requests(&mut self, context: &mut Context<'_>) -> Result<Requests, XdsError> {
        for _ in 0..REQUESTS_PER_POLL {
            let request = match Pin::new(&mut self.requests).poll_next(context) {
                Poll::Pending => return Ok(Requests::Exhausted),
                Poll::Ready(Some(Ok(request))) => request,
                Poll::Ready(Some(Err(status))) => {
                    return Err(XdsError::Request(
                        status.code(),
                        status.message().to_owned(),
                    ));
                }
                Poll::Ready(None) => return Ok(Requests::Closed),
            };

            self.stream
                .handle_request(self.shared.started.elapsed(), request)?;
            self.charge_quota()?;
            self.register_caller();
            self.run_actions();
        }
        Ok(Requests::LimitReached)
    }

    /// Charges the stream's subscriptions to the client's quota. Fails if they exceed it.
    fn charge_quota(&mut self) -> Result<(), XdsError> {
        Ok(self.permit.resize(self.stream.quota_cost())?)
    }

    /// Registers the client as a caller after its first request.
    ///
    /// Also starts watching the service list if the client is a namespace's gateway.
    fn register_caller(&mut self) {
        if let (None, Some(client)) = (self.connection, self.stream.client()) {
            // Node IDs aren't necessarily unique, so add a random suffix.
            let id = format!("{}#{:08x}", client.name, rand::random::<u32>());

            self.client
                .add_use(|| format!("xDS client {} ({})", client.name, client.kind));
            let name = self.client.qualified_id(&client.name);
            let host = self.client.address.ip().to_canonical();
            let callers = &self.shared.callers;
            let kind = client.caller_kind(&name, host);
            debug!(caller = ?name, "xDS client identified");
            let connection = callers.connect(id, name, kind);

            callers.set_details(
                connection,
                &client.zone,
                self.client.part_of(&client.part_of),
            );
            self.connection = Some(connection);

            if client.edge.namespace.is_some() {
                self.service_list = Some(WatchStream::new(self.shared.views.service_list()));
            }
        }
    }

    /// Executes the actions queued by the state machine.
    fn run_actions(&mut self) {
        let Some(connection) = self.connection else {
            return;
        };
        let callers = &self.shared.callers;
        for action in self.stream.take_actions() {
            match action {
                Action::Watch(service) => {
                    debug!(%service, "subscribed");
                    let watched = WatchedService {
                        subscription: self.shared.views.subscribe(&service, &self.notifier),
                        tracked: self.shared.snapshots.track(&service),
                        expires_at: None,
                    };
                    self.services.insert(service, watched);
                }
                Action::Unwatch(service) => {
                    debug!(%service, "unsubscribed");
                    self.services.remove(&service);
                    self.shared.snapshots.untrack(&service);
                    sparse_map::shrink(&mut self.services);
                    self.services_with_hostnames.remove(&service);
                    self.notifier.forget(&service);
                    callers.unsubscribe(connection, &service);
                }
                Action::AddCaller(service) => callers.subscribe(connection, service),
                Action::Ack(service, revision) => {
                    debug!(%service, revision, "update acknowledged");
                    callers.confirm(connection, &service, revision);
                }
                Action::Nack(service, reason) => {
                    let client = self.stream.client().map(|client| client.name.as_str());
                    // Log at debug level so that clients can't flood the log. Operators can see the
                    // rejection in `trimtab status`.
                    debug!(%service, client, reason, "xDS client rejected update");
                    callers.record_nack(connection, &service, reason);
                }
            }
        }
    }

    /// Processes pending changes to the service list, hostnames, alarms and views.
    fn read_changes(&mut self, context: &mut Context<'_>) -> Result<(), XdsError> {
        self.poll_service_list(context)?;
        self.poll_lookups(context);
        self.poll_alarms(context);

        // Bound the work per poll, because services can change faster than snapshots can be built.
        for _ in 0..CHANGES_PER_POLL {
            let Some(service) = self.notifier.pop() else {
                break;
            };
            self.read_service(service);
        }
        if self.notifier.has_more() {
            context.waker().wake_by_ref();
        }

        self.run_actions();
        self.charge_quota()
    }

    /// Tells the state machine whether a gateway's service belongs to another namespace.
    fn poll_service_list(&mut self, context: &mut Context<'_>) -> Result<(), XdsError> {
        let service_list = self.service_list.as_mut().map(Pin::new);
        if service_list.is_some_and(|list| list.poll_next(context).is_ready()) {
            let views = &self.shared.views;
            let is_excluded = self.stream.client().is_some_and(|client| {
                let mut services = client.edge.services.iter();
                let namespace = client.edge.namespace.as_ref();
                namespace.is_some_and(|from| services.any(|service| views.excludes(service, from)))
            });

            self.stream.set_excluded(is_excluded)?;
            self.charge_quota()?;
            self.run_actions();
            // A poll that returns `Ready` doesn't register the waker, so schedule another poll to
            // avoid missing the next change.
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Schedules a refresh of the services that use hostnames whenever a lookup round completes.
    fn poll_lookups(&mut self, context: &mut Context<'_>) {
        while Pin::new(&mut self.lookups).poll_next(context).is_ready() {
            for service in &self.services_with_hostnames {
                if let Some(watched) = self.services.get(service) {
                    watched.subscription.notify();
                }
            }
        }
    }

    /// Schedules a refresh of each service whose alarm has fired or resolved. Only applies to
    /// Envoy.
    fn poll_alarms(&mut self, context: &mut Context<'_>) {
        while self.stream.client().is_some_and(|client| client.is_envoy())
            && let Poll::Ready(Some(failing)) =
                Pin::new(&mut self.failing_changes).poll_next(context)
        {
            for service in failing.symmetric_difference(&self.failing) {
                if let Some(watched) = self.services.get(service) {
                    watched.subscription.notify();
                }
            }
            self.failing = failing;
        }
    }

    /// Forwards a service's latest snapshot to the state machine.
    fn read_service(&mut self, service: ServiceName) {
        let Some(watched) = self.services.get_mut(&service) else {
            return;
        };
        let Some(client) = self.stream.client() else {
            return;
        };

        let latest = watched.subscription.latest();
        let now = self.shared.started.elapsed();
        let has_alarm = self.failing.contains(&service);
        let lookup =
            self.shared
                .snapshots
                .look_up(now, &latest, &watched.tracked, client, has_alarm);

        let has_hostnames = match lookup {
            CacheLookup::Ready {
                snapshot,
                has_hostnames,
                expires_at,
            } => {
                watched.expires_at = expires_at;
                self.stream.update_service(now, &service, snapshot);
                has_hostnames
            }
            // Hostnames are still being resolved, so retry after the next lookup round.
            CacheLookup::Pending => true,
        };
        if has_hostnames {
            self.services_with_hostnames.insert(service);
        } else {
            self.services_with_hostnames.remove(&service);
        }
    }

    /// Wakes the stream's task to rebuild any snapshots that have expired. Returns when the next
    /// snapshot expires.
    fn expire_snapshots(&mut self, now: Duration) -> Option<Duration> {
        for watched in self.services.values_mut() {
            if watched.expires_at.take_if(|at| *at <= now).is_some() {
                watched.subscription.notify();
            }
        }

        self.services
            .values()
            .filter_map(|watched| watched.expires_at)
            .min()
    }

    fn poll_response(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<Poll<Option<DiscoveryResponse>>, XdsError> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }

        self.notifier.set_waker(context);
        let requests = self.handle_requests(context)?;
        if requests == Requests::Closed {
            return Ok(Poll::Ready(None));
        }
        self.read_changes(context)?;

        loop {
            let now = self.shared.started.elapsed();
            let response = self.stream.next_response(now);
            self.run_actions();
            if let Some(response) = response {
                return Ok(Poll::Ready(Some(response)));
            }

            // There is nothing to send, so set the timer for the next deadline. If that deadline
            // has already passed, loop again.
            let snapshot_expiry = self.expire_snapshots(now);
            let stream_deadline = self.stream.next_deadline(now);
            let Some(due) = stream_deadline.into_iter().chain(snapshot_expiry).min() else {
                break;
            };
            self.timer.as_mut().reset(self.shared.started + due);
            if self.timer.as_mut().poll(context).is_pending() {
                break;
            }
        }

        // Requests that are already queued won't wake the task, so reschedule it explicitly.
        if requests == Requests::LimitReached {
            context.waker().wake_by_ref();
        }
        Ok(Poll::Pending)
    }

    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<DiscoveryResponse, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        match self.poll_response(context) {
            Ok(polled) => polled.map(|response| response.map(Ok)),
            Err(error) => {
                self.has_ended = true;
                self.drop_subscriptions();
                debug!(%error, "xDS stream failed");
                let status = match &error {
                    XdsError::Request(code, message) => Status::new(*code, message),
                    XdsError::Metadata(..) => Status::invalid_argument(error.to_string()),
                    XdsError::Rejected(rejection) => Status::from(*rejection),
                    XdsError::TooMany { .. } => Status::resource_exhausted(error.to_string()),
                };
                Poll::Ready(Some(Err(status)))
            }
        }
    }
}
