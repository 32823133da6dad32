//! A simulated connection.

use std::sync::Arc;

use parking_lot::Mutex;
use trimtab_client_core::balance::endpoint::Connection;
use trimtab_client_core::balance::endpoint_stats::{ConnectionState, EndpointStats};

/// An action that the test must perform on the connection to the given address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionCommand {
    /// Connect, retrying on failure.
    Open(Arc<str>),
    /// Reconnect immediately if disconnected.
    Retry(Arc<str>),
    /// Close the connection.
    Close(Arc<str>),
}

/// Commands that the test has not read yet.
pub(super) type QueuedCommands = Arc<Mutex<Vec<ConnectionCommand>>>;

/// A connection that queues commands instead of performing I/O.
#[derive(Debug)]
pub(super) struct SimulatedConnection {
    address: Arc<str>,
    stats: Arc<EndpointStats>,
    commands: QueuedCommands,
}

impl SimulatedConnection {
    pub(super) fn open(address: &Arc<str>, commands: &QueuedCommands) -> Arc<Self> {
        let connection = Self {
            address: Arc::clone(address),
            stats: Arc::default(),
            commands: Arc::clone(commands),
        };
        connection.push(ConnectionCommand::Open);
        Arc::new(connection)
    }

    fn push(&self, command: fn(Arc<str>) -> ConnectionCommand) {
        let mut commands = self.commands.lock();
        commands.push(command(Arc::clone(&self.address)));
    }
}

impl Connection for SimulatedConnection {
    fn address(&self) -> &Arc<str> {
        &self.address
    }

    fn stats(&self) -> &Arc<EndpointStats> {
        &self.stats
    }

    fn retry_now(&self) {
        if self.state() == ConnectionState::Disconnected {
            self.push(ConnectionCommand::Retry);
        }
    }

    fn close(&self) {
        self.stats.set_state(ConnectionState::Disconnected);
        self.push(ConnectionCommand::Close);
    }
}

pub(super) fn take_commands(commands: &Mutex<Vec<ConnectionCommand>>) -> Vec<ConnectionCommand> {
    std::mem::take(&mut commands.lock())
}
