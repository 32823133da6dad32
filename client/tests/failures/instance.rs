//! Instances of the demo service with faults in the instance or in its network.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Deadline;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::instance::{self, Behavior};

use crate::fault_proxy::{FaultProxy, ProxyMode};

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
    Latency(u64),
    /// The instance responds with this error.
    Error(Code),
}

/// An instance behind a proxy that simulates network faults.
pub struct Instance {
    pub id: String,
    server: instance::Instance,
    proxy: FaultProxy,
}

impl Instance {
    pub async fn start(group: &str, id: &str) -> Self {
        let server = instance::Instance::start(group, id);
        Self {
            id: id.to_owned(),
            proxy: FaultProxy::start(server.address().parse().unwrap()).await,
            server,
        }
    }

    /// Starts `count` instances of a group, and registers them.
    pub async fn registered(cluster: &Cluster, group: &str, count: usize) -> Vec<Self> {
        let mut instances = Vec::new();
        for number in 0..count {
            let instance = Self::start(group, &format!("{group}-{number}")).await;
            let address = instance.proxy.address().to_string();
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
        self.proxy.accepted()
    }

    /// Whether a caller is connected.
    pub fn is_connected(&self) -> bool {
        self.proxy.is_in_use()
    }

    /// The time that was left for the newest call when it was sent. Zero if it had no deadline.
    pub fn remaining_timeout(&self) -> Duration {
        let deadline = Deadline::from_headers(self.server.metadata().as_ref());
        deadline.map(Deadline::remaining).unwrap_or_default()
    }

    pub fn fail(&self, fault: Fault) {
        let (behavior, mode) = match fault {
            Fault::Dead => (Behavior::Responds, ProxyMode::Closed),
            Fault::Frozen => (Behavior::Responds, ProxyMode::Blocked),
            Fault::Stuck => (Behavior::Hangs, ProxyMode::Clear),
            // SETTINGS and WINDOW_UPDATE have about 55 bytes. The first response headers end after
            // 84 bytes or more.
            Fault::Resets => (Behavior::Responds, ProxyMode::ResetAfter(75)),
            Fault::Slow(millis) => {
                let time = Duration::from_millis(millis);
                (Behavior::RespondsAfter(time), ProxyMode::Clear)
            }
            Fault::Latency(millis) => {
                let each = Duration::from_millis(millis);
                (Behavior::Responds, ProxyMode::Delayed(each))
            }
            Fault::Error(code) => (Behavior::Fails(code), ProxyMode::Clear),
        };
        self.server.set_behavior(behavior);
        self.proxy.set(mode);
    }

    pub fn heal(&self) {
        self.server.set_behavior(Behavior::Responds);
        self.proxy.set(ProxyMode::Clear);
    }
}
