//! Connections from callers to instances, including reconnects and failure detection.

use std::sync::Arc;

use trimtab_tests::simulated_caller::{ConnectionCommand, ConnectionState};

use crate::callers::CallerAction;
use crate::fleet::Instance;
use crate::packet::Node;
use crate::planted::PlantedBug;
use crate::world::{SERVICES, World};

/// Initial and maximum reconnect backoff, in milliseconds.
const BACKOFF_MIN: u64 = 50;
const BACKOFF_MAX: u64 = 3_000;
/// Connect timeout, in milliseconds.
const CONNECT_TIMEOUT: u64 = 1_000;

/// A connection to an instance.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) state: ConnectionState,
    /// Fleet index of the process at the other end.
    pub(crate) peer: usize,
    /// Whether the registry has listed the instance since the connection last broke.
    pub(crate) is_verified: bool,
    /// Sequence number of the current connection attempt, used to ignore stale events.
    attempt: u64,
    /// Whether the first attempt has timed out.
    has_waited: bool,
    retry_after: u64,
}

impl World {
    pub(crate) fn execute_connection_command(
        &mut self,
        number: usize,
        service: usize,
        command: ConnectionCommand,
    ) {
        let peer = match &command {
            ConnectionCommand::Open(address) => self.instance_at(service, address),
            _ => 0,
        };
        let connections = &mut self.callers[number].connections[service];
        match command {
            ConnectionCommand::Open(address) => {
                let connection = Connection {
                    state: ConnectionState::Connecting,
                    peer,
                    is_verified: true,
                    attempt: 0,
                    has_waited: false,
                    retry_after: BACKOFF_MIN,
                };
                connections.insert(Arc::clone(&address), connection);
                let id = format!("i{peer}");
                self.callers[number].opened(service, &id);
                let wait = self.rng.between(1, 8);
                self.schedule_caller_action(
                    number,
                    wait,
                    CallerAction::Connect(service, address, 0),
                );
            }
            ConnectionCommand::Retry(address) => {
                if let Some(connection) = connections.get_mut(&address) {
                    connection.attempt += 1;
                    let attempt = connection.attempt;
                    self.schedule_caller_action(
                        number,
                        1,
                        CallerAction::Connect(service, address, attempt),
                    );
                }
            }
            ConnectionCommand::Close(address) => {
                connections.remove(&address);
            }
        }
    }

    pub(crate) fn connect(
        &mut self,
        number: usize,
        service: usize,
        address: &Arc<str>,
        attempt: u64,
    ) -> Result<(), String> {
        let instance = self.listener(address);
        let reaches = self.reaches(number, instance);
        let is_dead = self.fleet[instance].is_dead();
        let Some(connection) = self.callers[number].connections[service].get_mut(address) else {
            return Ok(());
        };
        if connection.attempt != attempt || connection.state == ConnectionState::Connected {
            return Ok(());
        }
        if reaches {
            connection.retry_after = BACKOFF_MIN;
            connection.peer = instance;
            return self.set_connection_state(number, service, address, ConnectionState::Connected);
        }
        if !is_dead && !connection.has_waited {
            connection.has_waited = true;
            let again = CallerAction::Connect(service, Arc::clone(address), attempt);
            self.schedule_caller_action(number, CONNECT_TIMEOUT, again);
            return Ok(());
        }
        self.set_connection_state(number, service, address, ConnectionState::Disconnected)
    }

    /// Records a connection state change and notifies the caller's balancer.
    pub(crate) fn set_connection_state(
        &mut self,
        number: usize,
        service: usize,
        address: &Arc<str>,
        state: ConnectionState,
    ) -> Result<(), String> {
        let planted = self.setup.planted;
        let caller = &mut self.callers[number];
        let Some(connection) = caller.connections[service].get_mut(address) else {
            return Ok(());
        };
        connection.state = state;
        connection.attempt += 1;
        if state == ConnectionState::Disconnected {
            connection.is_verified = false;
            let wait = caller
                .rng
                .between(connection.retry_after / 2, connection.retry_after);
            connection.retry_after = (2 * connection.retry_after).min(BACKOFF_MAX);
            let again = CallerAction::Connect(service, Arc::clone(address), connection.attempt);
            self.schedule_caller_action(number, wait, again);
        }
        let caller = &mut self.callers[number];
        let name = SERVICES[service];
        caller.core.set_connection(name, address, state);
        let is_unnoticed = planted == Some(PlantedBug::ConnectionLossUnnoticed)
            && state == ConnectionState::Disconnected;
        if !is_unnoticed {
            self.tick_balancer(number, service, true)?;
        }
        self.expect_picks(number, service)?;
        self.try_waiting(number, service)
    }

    /// Returns the instance of `service` that is or was registered at `address`.
    fn instance_at(&self, service: usize, address: &str) -> usize {
        let is_there = |instance: &Instance| {
            instance.service.as_str() == SERVICES[service] && instance.address() == address
        };
        self.fleet.iter().position(is_there).unwrap_or(0)
    }

    /// Returns the process listening on `address`, falling back to a dead one with that address.
    fn listener(&self, address: &str) -> usize {
        let all =
            || (0..self.fleet.len()).filter(|number| self.fleet[*number].address() == address);
        let living = all().find(|number| !self.fleet[*number].is_dead());
        living.or_else(|| all().next()).unwrap_or(0)
    }

    /// Returns the process that actually receives a caller's requests for `instance`, which can
    /// differ after address reuse.
    pub(crate) fn peer(&self, caller: usize, service: usize, instance: usize) -> usize {
        let address = self.fleet[instance].address();
        let connection = self.callers[caller].connections[service].get(&*address);
        connection.map_or(instance, |connection| connection.peer)
    }

    /// Returns whether the instance is running and packets get through in both directions.
    pub(crate) fn reaches(&self, caller: usize, instance: usize) -> bool {
        let (here, there) = (Node::Caller(caller), Node::Instance(instance));
        !self.fleet[instance].is_dead()
            && self
                .network
                .partitioned_until(self.now, here, there)
                .is_none()
            && self
                .network
                .partitioned_until(self.now, there, here)
                .is_none()
    }

    /// Schedules connected callers to detect an instance's exit, which takes longer across a
    /// partition.
    pub(crate) fn on_instance_exit(&mut self, instance: usize) {
        let address: Arc<str> = self.fleet[instance].address().into();
        for caller in 0..self.callers.len() {
            let there = (Node::Instance(instance), Node::Caller(caller));
            let is_partitioned = self
                .network
                .partitioned_until(self.now, there.0, there.1)
                .is_some();
            for service in self.callers[caller].has_connections_to(&address) {
                let wait = self.rng.between(1, if is_partitioned { 7_000 } else { 10 });
                self.schedule_caller_action(
                    caller,
                    wait,
                    CallerAction::Ping(service, Arc::clone(&address)),
                );
            }
        }
    }

    /// Drops packets from a caller to an instance until `until`.
    pub(crate) fn partition_from_instance(&mut self, caller: usize, instance: usize, until: u64) {
        let (here, there) = (Node::Caller(caller), Node::Instance(instance));
        self.network.partition(here, there, until);
        let address: Arc<str> = self.fleet[instance].address().into();
        for service in self.callers[caller].has_connections_to(&address) {
            let wait = self.rng.between(2_000, 7_000);
            self.schedule_caller_action(
                caller,
                wait,
                CallerAction::Ping(service, Arc::clone(&address)),
            );
        }
    }
}
