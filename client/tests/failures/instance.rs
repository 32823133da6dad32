//! Instances of the demo service with faults in the instance or in its network.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Deadline;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::instance::{self, Behaviour};

use crate::wire::{Passage, Wire};

/// A fault of an instance or its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The process has ended: its connections are closed, and nothing listens at its address.
    Dead,
    /// The host has no power, or the process was stopped (SIGSTOP): connections stay open, but no
    /// data arrives.
    Frozen,
    /// The instance accepts connections and calls, but does not respond until [`Instance::heal`].
    Stuck,
    /// Each connection is reset during the headers of its first response.
    Resets,
    /// The instance delays each response by this many milliseconds.
    Slow(u64),
    /// The network delays all data by this many milliseconds.
    Far(u64),
    /// The instance responds with this error.
    Errs(Code),
}

/// An instance behind a proxy that simulates network faults.
pub struct Instance {
    pub id: String,
    server: instance::Instance,
    wire: Wire,
}

impl Instance {
    pub async fn start(group: &str, id: &str) -> Self {
        let server = instance::Instance::start(group, id);
        Self {
            id: id.to_owned(),
            wire: Wire::to(server.address().parse().unwrap()).await,
            server,
        }
    }

    /// Starts `count` instances of a group, and registers them.
    pub async fn registered(cluster: &Cluster, group: &str, count: usize) -> Vec<Self> {
        let mut instances = Vec::new();
        for number in 0..count {
            let instance = Self::start(group, &format!("{group}-{number}")).await;
            let address = instance.wire.address().to_string();
            cluster
                .register_at(1, "catalog", group, &instance.id, &address)
                .await;
            instances.push(instance);
        }
        instances
    }

    /// The number of calls that the instance has received.
    pub fn requests(&self) -> u64 {
        self.server.requests()
    }

    /// The number of connections that were opened to the instance.
    pub fn connections(&self) -> u64 {
        self.wire.accepted()
    }

    /// Whether a caller is connected.
    pub fn is_connected(&self) -> bool {
        self.wire.is_in_use()
    }

    /// The time that was left for the newest call when it was sent. Zero if it had no deadline.
    pub fn time_left(&self) -> Duration {
        let deadline = Deadline::from_headers(self.server.metadata().as_ref());
        deadline.map(Deadline::left).unwrap_or_default()
    }

    pub fn fail(&self, fault: Fault) {
        let (behaviour, passage) = match fault {
            Fault::Dead => (Behaviour::Responds, Passage::Closed),
            Fault::Frozen => (Behaviour::Responds, Passage::Blocked),
            Fault::Stuck => (Behaviour::Hangs, Passage::Clear),
            // SETTINGS and WINDOW_UPDATE have about 55 bytes. The first response headers end after
            // 84 bytes or more.
            Fault::Resets => (Behaviour::Responds, Passage::ResetAfter(75)),
            Fault::Slow(millis) => {
                let time = Duration::from_millis(millis);
                (Behaviour::RespondsAfter(time), Passage::Clear)
            }
            Fault::Far(millis) => {
                let each = Duration::from_millis(millis);
                (Behaviour::Responds, Passage::Delayed(each))
            }
            Fault::Errs(code) => (Behaviour::Fails(code), Passage::Clear),
        };
        self.server.set_behaviour(behaviour);
        self.wire.set(passage);
    }

    pub fn heal(&self) {
        self.server.set_behaviour(Behaviour::Responds);
        self.wire.set(Passage::Clear);
    }
}
