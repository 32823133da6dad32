//! Listen addresses for a replica's optional ports.

use std::net::SocketAddr;

/// The address of each optional port, or `None` if it's disabled.
#[derive(Clone, Copy, Debug, Default)]
pub struct Listeners {
    pub xds: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub eureka: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
}

impl Listeners {
    /// Returns whether only local processes can register instances, given the main port's address.
    pub(crate) fn has_only_local_instances(&self, main: SocketAddr) -> bool {
        let mut registering = [main].into_iter().chain(self.eureka);
        registering.all(|address| address.ip().is_loopback())
    }

    /// Returns whether any port, including `main`, is reachable from other machines.
    pub(crate) fn is_reachable_from_outside(&self, main: SocketAddr) -> bool {
        let all = [Some(main), self.xds, self.dns, self.eureka, self.http];
        all.into_iter()
            .flatten()
            .any(|address| !address.ip().is_loopback())
    }
}
