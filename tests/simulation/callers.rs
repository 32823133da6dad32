//! Simulated callers, which run the production resolver and picker over simulated streams and
//! connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_registry::replica::ReplicaId;
use trimtab_tests::simulated_caller::{Caller as Core, ConnectionState};

use crate::connections::Connection;
use crate::fleet::ZONES;
use crate::lost_registry;
use crate::packet::StreamMessage;
use crate::picks::Picks;
use crate::planted::PlantedBug;
use crate::requests::{Call, InFlight};
use crate::rng::SimRng;
use crate::world::{Event, SERVICES, World};

/// Interval between a caller's requests to each service, in milliseconds.
const REQUEST_INTERVAL: u64 = 100;
/// Request interval for a busy caller, in milliseconds.
const BUSY_REQUEST_INTERVAL: u64 = 20;

/// A scheduled caller action. `usize` fields are indexes into [`SERVICES`].
#[derive(Debug, Clone)]
pub(crate) enum CallerAction {
    /// Send one request to each service.
    Call,
    /// Handle the response to the request with this ID.
    Response(u64),
    /// Open a watch stream.
    Open,
    /// Check whether the watch stream has timed out.
    CheckTimeouts,
    /// Send a load report.
    Report,
    /// Start routing with the latest view received for a service.
    ApplyView(usize),
    /// Ack the revision that is currently used for routing.
    Ack(usize),
    /// Try to connect to an instance.
    Connect(usize, Arc<str>, u64),
    /// Check whether a connection still works.
    Ping(usize, Arc<str>),
    /// Fire the balancer timer that was set for this time.
    TickBalancer(usize, u64),
    /// Run outlier detection after repeated failures on an instance.
    CheckFailures(usize),
}

/// A caller process.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) number: usize,
    pub(crate) life: u64,
    pub(crate) core: Core,
    pub(crate) rng: SimRng,
    pub(crate) stream: Option<u64>,
    pub(crate) previous_stream: Option<u64>,
    pub(crate) connections: [BTreeMap<Arc<str>, Connection>; 2],
    /// Revision and digest of the latest view applied or scheduled to be applied, per service.
    followed: [(u64, Option<u64>); 2],
    /// When each service's balancer timer fires, or `u64::MAX` if it isn't set.
    next_balancer_tick: [u64; 2],
    /// Requests queued until an instance becomes available.
    pub(crate) waiting: Vec<Call>,
    pub(crate) in_flight: BTreeMap<u64, InFlight>,
    pub(crate) picks: [Picks; 2],
    pub(crate) made: u64,
    pub(crate) ended: u64,
    pub(crate) last_failure: u64,
}

impl Caller {
    pub(crate) fn new(number: usize, life: u64, replicas: u64, rng: &mut SimRng) -> Self {
        let id = format!("c{number}-{life}");
        let zone = if rng.per_mille(200) {
            ""
        } else {
            ZONES[number % ZONES.len()]
        };
        let mut core = Core::new(&id, zone, &SERVICES, replicas as usize).expect("valid names");
        core.start_at(rng.index(replicas as usize));
        Self {
            number,
            life,
            core,
            rng: SimRng::new(rng.number()),
            stream: None,
            previous_stream: None,
            connections: [BTreeMap::new(), BTreeMap::new()],
            followed: [(0, None); 2],
            next_balancer_tick: [u64::MAX; 2],
            waiting: Vec::new(),
            in_flight: BTreeMap::new(),
            picks: [Picks::default(), Picks::default()],
            made: 0,
            ended: 0,
            last_failure: 0,
        }
    }

    pub(crate) fn state_of(&self, service: usize, address: &str) -> Option<ConnectionState> {
        self.connections[service]
            .get(address)
            .map(|connection| connection.state)
    }

    /// Returns the number of queued and in-flight requests.
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        (self.waiting.len(), self.in_flight.len())
    }

    /// Returns the number of requests that are still queued even though an instance is available.
    pub(crate) fn stuck_requests(&self) -> usize {
        let is_stuck = |call: &&Call| self.picks[call.service].has_available_instance();
        self.waiting.iter().filter(is_stuck).count()
    }

    /// Records a new connection to an instance, which clears its ejection and makes it eligible for
    /// retries again.
    pub(crate) fn opened(&mut self, service: usize, id: &str) {
        self.picks[service].ejected.remove(id);
        let in_flight = self
            .in_flight
            .values_mut()
            .map(|in_flight| &mut in_flight.call);
        let requests = in_flight.chain(&mut self.waiting);
        for call in requests.filter(|call| call.service == service) {
            call.tried.retain(|tried| *tried != *id);
        }
    }

    pub(crate) fn has_connections_to(&self, address: &str) -> Vec<usize> {
        (0..SERVICES.len())
            .filter(|service| self.state_of(*service, address) == Some(ConnectionState::Connected))
            .collect()
    }
}

impl World {
    pub(crate) fn schedule_caller_action(
        &mut self,
        number: usize,
        wait: u64,
        action: CallerAction,
    ) {
        let life = self.callers[number].life;
        self.at(self.now + wait, Event::Caller(number, life, action));
    }

    /// Starts or restarts a caller with empty state.
    pub(crate) fn start_caller(&mut self, number: usize) {
        if let Some(stream) = self.callers[number].stream {
            self.on_peer_exit(stream, false);
        }
        let life = self.callers[number].life + 1;
        let replicas = self.replicas();
        self.callers[number] = Caller::new(number, life, replicas, &mut self.rng);
        self.schedule_caller_action(number, 0, CallerAction::Open);
        self.schedule_caller_action(number, 1, CallerAction::Call);
    }

    pub(crate) fn handle_caller_action(
        &mut self,
        number: usize,
        life: u64,
        action: CallerAction,
    ) -> Result<(), String> {
        if self.callers[number].life != life {
            return Ok(());
        }
        match action {
            CallerAction::Call => {
                let is_busy = number == 0 && self.is_busy;
                let every = if is_busy {
                    BUSY_REQUEST_INTERVAL
                } else {
                    REQUEST_INTERVAL
                };
                self.schedule_caller_action(number, every, CallerAction::Call);
                self.call_all(number)?;
            }
            CallerAction::Response(call) => self.request_ended(number, call)?,
            CallerAction::Open => self.connect_to_replica(number)?,
            CallerAction::CheckTimeouts => self.check_timeouts(number)?,
            CallerAction::Report => {
                let caller = &mut self.callers[number];
                caller.core.report_load(Duration::from_millis(self.now));
                if caller.core.is_open() {
                    self.schedule_caller_action(number, 1_000, CallerAction::Report);
                }
                self.flush(number)?;
            }
            CallerAction::ApplyView(service) => self.follow(number, service)?,
            CallerAction::Ack(service) => {
                let caller = &mut self.callers[number];
                let used = caller.core.used(SERVICES[service]);
                caller.core.acknowledge(SERVICES[service], used);
                caller.picks[service].floor = used;
                self.flush(number)?;
            }
            CallerAction::Connect(service, address, attempt) => {
                self.connect(number, service, &address, attempt)?;
            }
            CallerAction::Ping(service, address) => {
                let peer = self.callers[number].connections[service].get(&address);
                if peer.is_some_and(|connection| !self.reaches(number, connection.peer)) {
                    self.set_connection_state(
                        number,
                        service,
                        &address,
                        ConnectionState::Disconnected,
                    )?;
                }
            }
            CallerAction::TickBalancer(service, at) => {
                // Ignore a timer that has since been rescheduled.
                if self.callers[number].next_balancer_tick[service] == at {
                    self.callers[number].next_balancer_tick[service] = u64::MAX;
                    self.refresh_balancer(number, service)?;
                }
            }
            CallerAction::CheckFailures(service) => self.refresh_balancer(number, service)?,
        }
        Ok(())
    }

    fn refresh_balancer(&mut self, number: usize, service: usize) -> Result<(), String> {
        let updates_picker = self.setup.planted != Some(PlantedBug::EjectionIgnored);
        self.tick_balancer(number, service, updates_picker)?;
        self.expect_picks(number, service)?;
        self.try_waiting(number, service)
    }

    fn connect_to_replica(&mut self, number: usize) -> Result<(), String> {
        let planted = self.setup.planted;
        let caller = &mut self.callers[number];
        if caller.core.is_open() {
            return Ok(());
        }
        if planted == Some(PlantedBug::CallerAcceptsOlderView) {
            SERVICES
                .iter()
                .for_each(|service| caller.core.forget_view(service));
        }
        let replica = ReplicaId(caller.core.open(Duration::from_millis(self.now)) as u64 + 1);
        let stream = self.open_stream(number, replica);
        let caller = &mut self.callers[number];
        caller.previous_stream = caller.stream.replace(stream);
        self.schedule_timeout_check(number);
        self.flush(number)
    }

    fn schedule_timeout_check(&mut self, number: usize) {
        let caller = &self.callers[number];
        let (Some(due), Some(stream)) = (caller.core.next_timeout(), caller.stream) else {
            return;
        };
        let due = self.streams[stream as usize].opened + due.as_millis() as u64 + 1;
        self.schedule_caller_action(
            number,
            due.saturating_sub(self.now),
            CallerAction::CheckTimeouts,
        );
    }

    fn open_for(&self, number: usize) -> Duration {
        let stream = self.callers[number].stream;
        let opened = stream.map_or(self.now, |stream| self.streams[stream as usize].opened);
        Duration::from_millis(self.now - opened)
    }

    fn check_timeouts(&mut self, number: usize) -> Result<(), String> {
        let open_for = self.open_for(number);
        let caller = &mut self.callers[number];
        if let Err(wait) = caller.core.on_timeout(open_for, caller.rng.generator()) {
            self.leave(number, wait);
        }
        self.flush(number)
    }

    /// Closes the watch stream and schedules a reconnect after `wait`.
    fn leave(&mut self, number: usize, wait: Duration) {
        if let Some(stream) = self.callers[number].stream.take() {
            self.on_peer_exit(stream, false);
        }
        self.schedule_caller_action(number, wait.as_millis() as u64, CallerAction::Open);
    }

    /// Sends the caller's pending watch requests, checking each ack.
    fn flush(&mut self, number: usize) -> Result<(), String> {
        let Some(stream) = self.callers[number].stream else {
            return Ok(());
        };
        while let Some(mut request) = self.callers[number].core.next_request() {
            // Planted bugs can only tamper with full views, so disable deltas.
            let misreads =
                self.setup.planted == Some(PlantedBug::KeepsOldRoute) || self.tampers_with_views();
            if misreads && let Some(RequestKind::Subscribe(subscribe)) = &mut request.kind {
                subscribe.accepts_deltas = false;
            }
            if let Some(RequestKind::Ack(ack)) = &request.kind {
                self.counts.acks += 1;
                let used = self.callers[number].core.used(&ack.service);
                if ack.revision >= lost_registry::FIRST {
                    return Err(format!(
                        "caller {number} acked {} for {}, a revision of the lost registry",
                        ack.revision, ack.service
                    ));
                }
                if used < ack.revision {
                    return Err(format!(
                        "caller {number} acked revision {} of {} while still routing with {used}",
                        ack.revision, ack.service
                    ));
                }
            }
            self.flow(stream, true, StreamMessage::Request(request), 0);
        }
        Ok(())
    }

    /// Handles a message on the caller's stream.
    pub(crate) fn on_stream_message(
        &mut self,
        number: usize,
        life: u64,
        stream: u64,
        flow: StreamMessage,
    ) -> Result<(), String> {
        let caller = &mut self.callers[number];
        if caller.life != life || caller.stream != Some(stream) {
            return Ok(());
        }
        match flow {
            StreamMessage::Response(mut response) => {
                self.check_response(number, stream, &response)?;
                self.tamper(number, &mut response);
                self.maybe_corrupt_delta(number, &mut response);
                let open_for = self.open_for(number);
                let caller = &mut self.callers[number];
                let result = caller
                    .core
                    .on_response(open_for, response, caller.rng.generator());
                match result {
                    Ok(None) => {}
                    Ok(Some(interval)) => {
                        let wait = self.rng.between(100, interval.as_millis() as u64);
                        self.schedule_caller_action(number, wait, CallerAction::Report);
                    }
                    Err(wait) => self.leave(number, wait),
                }
                self.schedule_timeout_check(number);
                self.schedule_view_updates(number)?;
                self.flush(number)
            }
            StreamMessage::Ended => {
                if self.setup.planted == Some(PlantedBug::CallerMissesDisconnect) {
                    return Ok(());
                }
                let open_for = self.open_for(number);
                let caller = &mut self.callers[number];
                let wait = caller.core.on_broken(open_for, caller.rng.generator());
                self.leave(number, wait);
                Ok(())
            }
            StreamMessage::Opened | StreamMessage::Request(_) => Ok(()),
        }
    }

    /// Schedules new views to be applied after a short delay, since production applies them in a
    /// separate task.
    fn schedule_view_updates(&mut self, number: usize) -> Result<(), String> {
        for (service, name) in SERVICES.iter().enumerate() {
            let caller = &mut self.callers[number];
            let known = caller.core.received(name);
            if caller.followed[service] == known {
                continue;
            }
            caller.followed[service] = known;
            if self.setup.planted == Some(PlantedBug::AckBeforeSwap) {
                self.callers[number].core.acknowledge(name, known.0);
                self.flush(number)?;
            }
            let wait = self.rng.between(0, 15);
            self.schedule_caller_action(number, wait, CallerAction::ApplyView(service));
        }
        Ok(())
    }

    fn follow(&mut self, number: usize, service: usize) -> Result<(), String> {
        let now = Duration::from_millis(self.now);
        let before = self.callers[number].core.used(SERVICES[service]);
        let missed = self.missed(number, service);
        self.counts.shrinks += missed
            .iter()
            .filter(|instances| !instances.is_empty())
            .count() as u64;
        let caller = &mut self.callers[number];
        let rng = caller.rng.generator();
        let commands = caller.core.apply_view(SERVICES[service], now, rng);
        let used = caller.core.used(SERVICES[service]);
        if before >= lost_registry::FIRST && used < lost_registry::FIRST {
            caller.picks[service].floor = 0;
            self.counts.moved += 1;
        } else if used < before {
            return Err(format!(
                "caller {number} regressed from revision {before} to {used} of {}",
                SERVICES[service]
            ));
        }
        let held = &mut self.callers[number].picks[service].held;
        match missed {
            Some(missed) => held.extend(missed),
            None => held.clear(),
        }
        for command in commands {
            self.execute_connection_command(number, service, command);
        }
        let caller = &mut self.callers[number];
        let held = &caller.picks[service].held;
        for (address, connection) in &mut caller.connections[service] {
            let is_held = held.values().any(|holding| holding.address == **address);
            connection.is_verified |= !is_held && connection.state != ConnectionState::Disconnected;
        }
        // Update expectations on both sides of the tick, since requests can start in between and
        // the tick may change the group rotation.
        self.expect_picks(number, service)?;
        self.tick_balancer(number, service, true)?;
        self.expect_picks(number, service)?;
        // The real client only acks once every request holding an older picker has started.
        let wait = if self.rng.per_mille(20) {
            self.rng.between(5, 100)
        } else {
            self.rng.between(0, 2)
        };
        self.schedule_caller_action(number, wait, CallerAction::Ack(service));
        self.try_waiting(number, service)
    }

    /// Runs a service's balancer timers and records which instances are ejected.
    pub(crate) fn tick_balancer(
        &mut self,
        number: usize,
        service: usize,
        updates_picker: bool,
    ) -> Result<(), String> {
        let now = Duration::from_millis(self.now);
        let caller = &mut self.callers[number];
        let rng = caller.rng.generator();
        let (commands, due) = (caller.core).tick(SERVICES[service], now, updates_picker, rng);
        for command in commands {
            self.execute_connection_command(number, service, command);
        }
        if let Some(due) = due {
            // Round up to whole milliseconds so that the timer never fires early.
            let at = due.as_nanos().div_ceil(1_000_000) as u64;
            let at = at.max(self.now + 1);
            let agreed = &mut self.callers[number].next_balancer_tick[service];
            if at < *agreed {
                *agreed = at;
                self.schedule_caller_action(
                    number,
                    at - self.now,
                    CallerAction::TickBalancer(service, at),
                );
            }
        }
        let caller = &mut self.callers[number];
        let ejections = caller.core.ejections(SERVICES[service]).into_iter();
        let ejected = ejections.filter(|(_, is_ejected)| *is_ejected);
        caller.picks[service].ejected = ejected.map(|(id, _)| id.to_string()).collect();
        Ok(())
    }
}
