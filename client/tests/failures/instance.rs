//! Demo service instances with fault injection.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Deadline;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::instance::{self, Behavior};

use crate::fault_proxy::{FaultProxy, ProxyMode};

/// An instance or network fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The process has exited, closing its listener and connections.
    Dead,
    /// Connections stay open but carry no data, as after a power loss or SIGSTOP.
    Frozen,
    /// The instance accepts requests but doesn't respond until [`Instance::heal`].
    Stuck,
    /// Each connection is reset partway through its first response's headers.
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

    /// Returns the number of requests received.
    pub fn requests(&self) -> u64 {
        self.server.requests()
    }

    /// Returns the total number of accepted connections.
    pub fn connections(&self) -> u64 {
        self.proxy.accepted()
    }

    /// Returns whether any caller is connected.
    pub fn is_connected(&self) -> bool {
        self.proxy.is_in_use()
    }

    /// Returns the timeout sent with the most recent request, or zero if it had none.
    pub fn remaining_timeout(&self) -> Duration {
        let deadline = Deadline::from_headers(self.server.metadata().as_ref());
        deadline.map(Deadline::remaining).unwrap_or_default()
    }

    pub fn fail(&self, fault: Fault) {
        let (behavior, mode) = match fault {
            Fault::Dead => (Behavior::Responds, ProxyMode::Closed),
            Fault::Frozen => (Behavior::Responds, ProxyMode::Blocked),
            Fault::Stuck => (Behavior::Hangs, ProxyMode::Clear),
            // Byte 75 falls within the first response's headers, which follow about 55 bytes of
            // SETTINGS and WINDOW_UPDATE frames and extend to at least byte 84.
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
