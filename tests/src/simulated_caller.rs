//! A sans-I/O caller that runs the real client's watch protocol and load balancing.
//!
//! The test drives it by delivering messages, opening connections and issuing requests. Unless
//! noted otherwise, times are offsets from the start of the test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use trimtab_client_core::balance::endpoint::{Connection as _, Endpoint};
use trimtab_client_core::balance::endpoint_set::EndpointSet;
pub use trimtab_client_core::balance::endpoint_stats::ConnectionState;
use trimtab_client_core::balance::picker::Picker;
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::error::Error;
use trimtab_client_core::watch::protocol::{DisconnectReason, Event, WatchProtocol};
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_client_core::watch::reconnect::{Disconnect, Reconnect};
use trimtab_client_core::watch::subscriptions::{
    Source, SubscriberId, Subscriptions, ViewState, WatchedService,
};
use trimtab_proto::v1 as wire;

mod connection;
mod requests;

pub use connection::ConnectionCommand;
use connection::{QueuedCommands, SimulatedConnection, take_commands};
pub use requests::{Attempts, Outcome, Picked};

/// A simulated caller process.
#[derive(Debug)]
pub struct Caller {
    info: Arc<CallerInfo>,
    subscriptions: Subscriptions,
    reconnect: Reconnect,
    replicas: usize,
    position: usize,
    protocol: Option<WatchProtocol>,
    /// When the current stream was opened.
    opened: Duration,
    services: BTreeMap<String, Service>,
    /// When the test started.
    origin: Instant,
    latest: Instant,
}

/// Load balancing state for one service.
#[derive(Debug)]
struct Service {
    user: SubscriberId,
    /// Where the currently applied view came from.
    source: Source,
    endpoint_set: EndpointSet<SimulatedConnection>,
    picker: Arc<Picker<Arc<Endpoint<SimulatedConnection>>>>,
    commands: QueuedCommands,
    /// Whether connections have changed since the picker was built.
    has_changed: bool,
}

impl Caller {
    /// Creates a caller that watches `services` on a registry with `replicas` replicas. `zone` may
    /// be empty.
    ///
    /// # Errors
    ///
    /// Returns an error if the ID or a name is invalid.
    pub fn new(id: &str, zone: &str, services: &[&str], replicas: usize) -> Result<Self, Error> {
        let info = CallerInfo {
            id: id.into(),
            secret: 0,
            name: id.to_owned(),
            zone: zone.into(),
            connections_max: usize::MAX,
            instance_metrics: false,
            reads_bodies: true,
            part_of: String::new(),
        };
        info.validate()?;
        let (info, origin) = (Arc::new(info), Instant::now());
        let mut subscriptions = Subscriptions::default();
        let mut called = BTreeMap::new();
        for name in services {
            let user = subscriptions.subscribe(name)?;
            let watched = subscriptions.get(name).expect("just subscribed");
            let loads = Arc::clone(watched.loads());
            let service = Service {
                user,
                source: ViewState::Unknown.source(),
                endpoint_set: EndpointSet::new(Arc::clone(&info), loads, origin),
                picker: Arc::default(),
                commands: QueuedCommands::default(),
                has_changed: false,
            };
            called.insert((*name).to_owned(), service);
        }
        Ok(Self {
            info,
            subscriptions,
            reconnect: Reconnect::new(replicas),
            replicas: replicas.max(1),
            position: 0,
            protocol: None,
            opened: Duration::ZERO,
            services: called,
            origin,
            latest: origin,
        })
    }

    /// Sets the replica that the caller tries first.
    pub fn start_at(&mut self, position: usize) {
        self.position = position % self.replicas;
    }

    /// Opens a watch stream and returns the index of the replica to connect it to.
    pub fn open(&mut self, now: Duration) -> usize {
        self.opened = now;
        let accepted = self.reconnect.accepted(self.origin + now);
        let protocol = WatchProtocol::new(&self.info, &self.subscriptions, accepted);
        self.protocol = Some(protocol);
        self.position
    }

    /// Returns whether the watch stream is open.
    pub fn is_open(&self) -> bool {
        self.protocol.is_some()
    }

    /// Returns the next message to send on the stream.
    pub fn next_request(&mut self) -> Option<wire::WatchRequest> {
        self.protocol.as_mut()?.next_request(&self.subscriptions)
    }

    /// Handles a message from the replica, returning the load report interval if it sets one.
    ///
    /// `open_for` is the time since the stream was opened.
    ///
    /// # Errors
    ///
    /// If the stream must be closed, returns the backoff before connecting to the next replica.
    pub fn on_response(
        &mut self,
        open_for: Duration,
        response: wire::WatchResponse,
        rng: &mut impl Rng,
    ) -> Result<Option<Duration>, Duration> {
        let Some(protocol) = &mut self.protocol else {
            return Ok(None);
        };
        match protocol.on_response(&mut self.subscriptions, open_for, response, rng) {
            Ok(Some(Event::Established(interval))) => Ok(Some(interval)),
            Ok(_) => Ok(None),
            Err(reason) => Err(self.disconnect(open_for, &reason, rng)),
        }
    }

    /// Returns when to call [`Caller::on_timeout`], relative to when the stream was opened.
    pub fn next_timeout(&self) -> Option<Duration> {
        self.protocol.as_ref()?.next_timeout()
    }

    /// Handles any expired stream timers.
    ///
    /// # Errors
    ///
    /// See [`Caller::on_response`].
    pub fn on_timeout(&mut self, open_for: Duration, rng: &mut impl Rng) -> Result<(), Duration> {
        let Some(protocol) = &mut self.protocol else {
            return Ok(());
        };
        let result = protocol.on_timeout(&self.subscriptions, open_for);
        result.map_err(|reason| self.disconnect(open_for, &reason, rng))
    }

    /// Handles a stream failure and returns the backoff before connecting to the next replica.
    pub fn on_broken(&mut self, open_for: Duration, rng: &mut impl Rng) -> Duration {
        let reason = DisconnectReason::Broken("simulated".to_owned());
        self.disconnect(open_for, &reason, rng)
    }

    fn disconnect(
        &mut self,
        open_for: Duration,
        reason: &DisconnectReason,
        rng: &mut impl Rng,
    ) -> Duration {
        let protocol = self.protocol.take();
        let disconnect = Disconnect {
            position: self.position,
            at: self.origin + self.opened + open_for,
            reason,
            was_established: protocol.is_some_and(|protocol| protocol.is_established()),
        };
        self.position = (self.position + 1) % self.replicas;
        let delay = self.reconnect.on_disconnect(disconnect, rng);
        delay.unwrap_or_default()
    }

    /// Queues a load report for the replica.
    pub fn report_load(&mut self, now: Duration) {
        let now = self.origin + now;
        if let Some(protocol) = self
            .protocol
            .as_mut()
            .filter(|protocol| protocol.is_established())
        {
            protocol.report_load(&self.subscriptions, now);
        }
    }

    /// Returns the latest view received for a service.
    pub fn received_view(&self, service: &str) -> Option<&ReceivedView> {
        match self.subscriptions.get(service)?.state() {
            ViewState::Present { view, .. } => Some(view),
            _ => None,
        }
    }

    /// Returns the latest revision received for a service, and its view's digest if there is one.
    pub fn received(&self, service: &str) -> (u64, Option<u64>) {
        let watched = self.subscriptions.get(service);
        let revision = watched.map_or(0, |watched| watched.state().revision());
        (
            revision,
            self.received_view(service).map(ReceivedView::digest),
        )
    }

    /// Returns the revision currently used to route requests.
    pub fn used(&self, service: &str) -> u64 {
        let service = self.services.get(service);
        service.map_or(0, |service| service.picker.revision())
    }

    /// Starts routing with the latest received view, and returns the resulting connection commands.
    pub fn apply_view(
        &mut self,
        service: &str,
        now: Duration,
        rng: &mut impl Rng,
    ) -> Vec<ConnectionCommand> {
        let now = self.origin + now;
        self.latest = now;
        let state = self.subscriptions.get(service).map(WatchedService::state);
        let view = state.and_then(|state| Some((state.view()?, state.source())));
        let (Some(service), Some((view, source))) = (self.services.get_mut(service), view) else {
            return Vec::new();
        };
        service.source = source;
        let open = |address: &Arc<str>, _: Option<&_>| {
            SimulatedConnection::open(address, &service.commands)
        };
        let cluster = Some(source.cluster());
        service.endpoint_set.apply_view(view, cluster, now, open);
        service.picker = Arc::new(service.endpoint_set.picker(now, rng));
        take_commands(&service.commands)
    }

    /// Updates load balancing after a timer fires, a connection changes state or requests fail.
    ///
    /// Returns the resulting connection commands and when the next tick is due. If `updates_picker`
    /// is false, requests keep using the old picker.
    pub fn tick(
        &mut self,
        service: &str,
        now: Duration,
        updates_picker: bool,
        rng: &mut impl Rng,
    ) -> (Vec<ConnectionCommand>, Option<Duration>) {
        let now = self.origin + now;
        self.latest = now;
        let Some(service) = self.services.get_mut(service) else {
            return (Vec::new(), None);
        };
        let open = |address: &Arc<str>, _: Option<&_>| {
            SimulatedConnection::open(address, &service.commands)
        };
        let is_outdated = service.endpoint_set.tick(now, open, rng);
        let has_changed = std::mem::take(&mut service.has_changed) || is_outdated;
        if has_changed && updates_picker {
            service.picker = Arc::new(service.endpoint_set.picker(now, rng));
        }
        let due = service.endpoint_set.next_tick();
        let due = due.saturating_duration_since(self.origin);
        (take_commands(&service.commands), Some(due))
    }

    /// Returns each endpoint's instance ID and whether it's ejected.
    pub fn ejections(&self, service: &str) -> Vec<(Arc<str>, bool)> {
        let services = self.services.get(service).into_iter();
        let endpoints = services.flat_map(|service| service.endpoint_set.endpoints());
        let ejections = endpoints.map(|endpoint| (Arc::clone(&endpoint.id), endpoint.is_ejected()));
        ejections.collect()
    }

    /// Returns the picker's group weights, in basis points.
    pub fn weights(&self, service: &str) -> &[(Arc<str>, u32)] {
        let service = self.services.get(service);
        service.map_or(&[], |service| service.endpoint_set.weights())
    }

    /// Acknowledges a revision. Only call this once no more requests can start on an older view.
    pub fn acknowledge(&mut self, service: &str, revision: u64) {
        if let Some(called) = self.services.get(service) {
            self.subscriptions
                .mark_view_applied(service, called.user, revision, called.source);
        }
        if let Some(protocol) = &mut self.protocol {
            let changed = protocol.on_subscriptions_changed(&self.subscriptions);
            changed.expect("a service is watched");
        }
    }

    /// Sets a connection's state, which takes effect on the next [`Caller::tick`].
    pub fn set_connection(&mut self, service: &str, address: &str, state: ConnectionState) {
        let Some(service) = self.services.get_mut(service) else {
            return;
        };
        service.has_changed = true;
        for endpoint in service.endpoint_set.endpoints() {
            if **endpoint.connection.address() == *address {
                endpoint.stats().set_state(state);
            }
        }
    }

    /// Discards a service's received view. The simulation uses this to plant a bug.
    pub fn forget_view(&mut self, service: &str) {
        if let Some(called) = self.services.get_mut(service) {
            self.subscriptions.unsubscribe(service, called.user);
            let user = self.subscriptions.subscribe(service);
            called.user = user.expect("the subscription is within the limit");
        }
    }
}
