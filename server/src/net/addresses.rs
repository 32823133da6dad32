//! The addresses on which a replica serves other protocols than its own.

use std::net::SocketAddr;

/// Listen addresses of other protocols. `None`: not served.
#[derive(Clone, Copy, Debug, Default)]
pub struct Listeners {
    pub xds: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub eureka: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
}

impl Listeners {
    /// Whether only processes on this machine can register instances. `main` is the main port.
    pub(crate) fn has_only_local_instances(&self, main: SocketAddr) -> bool {
        let mut registering = [main].into_iter().chain(self.eureka);
        registering.all(|address| address.ip().is_loopback())
    }

    /// Whether other machines can reach any port. `main` is the main port.
    pub(crate) fn is_reachable_from_outside(&self, main: SocketAddr) -> bool {
        let all = [Some(main), self.xds, self.dns, self.eureka, self.http];
        all.into_iter()
            .flatten()
            .any(|address| !address.ip().is_loopback())
    }
}
