//! A caller without sockets and without a clock: the watch protocol and the load balancing of the
//! client.
//!
//! The test delivers its messages, opens its connections and makes its calls. All times count from
//! the start of the test.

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
use trimtab_client_core::watch::reconnect::Reconnect;
use trimtab_client_core::watch::subscriptions::{
    Source, SubscriberId, Subscriptions, ViewState, WatchedService,
};
use trimtab_proto::v1 as wire;

mod connection;
mod requests;

pub use connection::ConnectionCommand;
use connection::{QueuedCommands, SimulatedConnection, take_commands};
pub use requests::{Attempts, Outcome, Picked};

/// A process that calls services.
#[derive(Debug)]
pub struct Caller {
    info: Arc<CallerInfo>,
    subscriptions: Subscriptions,
    reconnect: Reconnect,
    replicas: usize,
    position: usize,
    protocol: Option<WatchProtocol>,
    /// The time at which the current stream was opened.
    opened: Duration,
    services: BTreeMap<String, Service>,
    /// The start time of the test.
    origin: Instant,
    latest: Instant,
}

/// A service that the caller uses.
#[derive(Debug)]
struct Service {
    user: SubscriberId,
    /// The source of the view that calls use.
    source: Source,
    endpoint_set: EndpointSet<SimulatedConnection>,
    picker: Arc<Picker<Arc<Endpoint<SimulatedConnection>>>>,
    commands: QueuedCommands,
    /// Whether connections have changed since the picker was built.
    has_changed: bool,
}

impl Caller {
    /// Creates a caller of `services`. `replicas` is the number of replicas that it can connect to.
    /// `zone` may be empty.
    ///
    /// # Errors
    /// The id or a name is invalid.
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

    /// Opens a watch stream. Returns the position of its replica.
    pub fn open(&mut self, now: Duration) -> usize {
        self.opened = now;
        let accepted = self.reconnect.accepted(self.origin + now);
        let protocol = WatchProtocol::new(&self.info, &self.subscriptions, accepted);
        self.protocol = Some(protocol);
        self.position
    }

    /// Whether the watch stream is open.
    pub fn is_open(&self) -> bool {
        self.protocol.is_some()
    }

    /// The next message to send on the stream.
    pub fn next_request(&mut self) -> Option<wire::WatchRequest> {
        self.protocol.as_mut()?.next_request(&self.subscriptions)
    }

    /// Handles a message from the replica. `open_for` is the time since the stream was opened.
    /// Returns the interval of load reports if the message sets it.
    ///
    /// # Errors
    /// The stream must end. The value is the delay before the caller connects to the next replica.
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

    /// The time at which to call [`Caller::on_timeout`], counted from the opening of the stream.
    pub fn next_timeout(&self) -> Option<Duration> {
        self.protocol.as_ref()?.next_timeout()
    }

    /// Handles the timeouts of the stream that are due.
    ///
    /// # Errors
    /// As [`Caller::on_response`].
    pub fn on_timeout(&mut self, open_for: Duration, rng: &mut impl Rng) -> Result<(), Duration> {
        let Some(protocol) = &mut self.protocol else {
            return Ok(());
        };
        let result = protocol.on_timeout(&self.subscriptions, open_for);
        result.map_err(|reason| self.disconnect(open_for, &reason, rng))
    }

    /// Handles a broken stream. Returns the delay before the caller connects to the next replica.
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
        let at = (self.position, self.origin + self.opened + open_for);
        let protocol = self.protocol.take();
        let was_established = protocol.is_some_and(|protocol| protocol.is_established());
        self.position = (self.position + 1) % self.replicas;
        let delay = self
            .reconnect
            .on_disconnect(at, reason, was_established, rng);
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

    /// The newest received view of a service.
    pub fn received_view(&self, service: &str) -> Option<&ReceivedView> {
        match self.subscriptions.get(service)?.state() {
            ViewState::Present { view, .. } => Some(view),
            _ => None,
        }
    }

    /// The newest received revision of a service, and the digest of the view if there is one.
    pub fn received(&self, service: &str) -> (u64, Option<u64>) {
        let watched = self.subscriptions.get(service);
        let revision = watched.map_or(0, |watched| watched.state().revision());
        (
            revision,
            self.received_view(service).map(ReceivedView::digest),
        )
    }

    /// The revision of the view that calls use.
    pub fn used(&self, service: &str) -> u64 {
        let service = self.services.get(service);
        service.map_or(0, |service| service.picker.revision())
    }

    /// Uses the newest received view for calls. Returns the commands for the connections.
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

    /// Updates load balancing after a timeout, a change of connections or failed calls. Returns the
    /// commands for the connections, and the time of the next update. Calls use the new state
    /// unless `updates_picker` is false.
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

    /// The id of each instance with a connection, and whether the instance is ejected.
    pub fn ejections(&self, service: &str) -> Vec<(Arc<str>, bool)> {
        let services = self.services.get(service).into_iter();
        let endpoints = services.flat_map(|service| service.endpoint_set.endpoints());
        let ejections = endpoints.map(|endpoint| (Arc::clone(&endpoint.id), endpoint.is_ejected()));
        ejections.collect()
    }

    /// The weight of each group in the picker, in basis points.
    pub fn weights(&self, service: &str) -> &[(Arc<str>, u32)] {
        let service = self.services.get(service);
        service.map_or(&[], |service| service.endpoint_set.weights())
    }

    /// Acknowledges a revision. Use this function only after the last call with an older view has
    /// started.
    pub fn acknowledge(&mut self, service: &str, revision: u64) {
        if let Some(called) = self.services.get(service) {
            self.subscriptions
                .view_applied(service, called.user, revision, called.source);
        }
        if let Some(protocol) = &mut self.protocol {
            let changed = protocol.on_subscriptions_changed(&self.subscriptions);
            changed.expect("a service is watched");
        }
    }

    /// Sets the state of a connection. The next [`Caller::tick`] applies it to calls.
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

    /// A planted bug for the simulation: deletes the received view of a service.
    pub fn forget_view(&mut self, service: &str) {
        if let Some(called) = self.services.get_mut(service) {
            self.subscriptions.unsubscribe(service, called.user);
            let user = self.subscriptions.subscribe(service);
            called.user = user.expect("the subscription is within the limit");
        }
    }
}
