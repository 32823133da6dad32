//! Limits authenticated connections, so that one identity can't exhaust an instance's file
//! descriptors.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

type Identity = Arc<str>;

/// Maximum connections to evict each time the process runs out of file descriptors.
const EVICTION_BATCH: usize = 32;

/// How long the limit stays reduced after running out of file descriptors.
const REDUCED_LIMIT_DURATION: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct OpenConnections {
    max: usize,
    reduced_limit: Option<ReducedLimit>,
    /// Admitted connections, oldest first. May include closed connections.
    connections: Vec<Connection>,
}

/// A temporary, lower limit. It's set when the process runs out of file descriptors, since that
/// shows that the regular limit leaves too few for other uses.
#[derive(Debug)]
struct ReducedLimit {
    max: usize,
    since: Instant,
}

#[derive(Debug)]
struct Connection {
    identity: Identity,
    evict_tx: oneshot::Sender<()>,
}

/// One identity's connections.
#[derive(Default)]
struct Usage {
    count: usize,
    newest_index: usize,
}

impl OpenConnections {
    pub(super) fn new(max: usize) -> Self {
        Self {
            max,
            reduced_limit: None,
            connections: Vec::new(),
        }
    }

    /// Returns `true` if a new connection is admitted.
    ///
    /// At the connection limit, this makes room by evicting the newest connection of whichever
    /// identity has the most connections.
    pub(super) fn admit(&mut self, identity: &Identity, evict_tx: oneshot::Sender<()>) -> bool {
        let max = match &self.reduced_limit {
            Some(limit) if limit.since.elapsed() < REDUCED_LIMIT_DURATION => limit.max,
            _ => self.max,
        };

        // Pruning closed connections scans the whole vector. To amortize that cost, only prune when
        // the vector has reached `max` or is about to reallocate.
        if self.connections.len() >= max.min(self.connections.capacity()) {
            self.connections
                .retain(|connection| !connection.evict_tx.is_closed());
        }

        if self.connections.len() >= max {
            let already_open = self
                .connections
                .iter()
                .filter(|connection| connection.identity == *identity)
                .count();
            // Make room by evicting a connection from an identity that has more than this caller
            // would have once admitted. If there is no such identity, reject the new connection.
            if !self.evict_newest(already_open + 1) {
                return false;
            }
        }

        self.connections.push(Connection {
            identity: identity.clone(),
            evict_tx,
        });
        true
    }

    /// Evicts connections after the process runs out of file descriptors. Only affects identities
    /// with more than `allowance` connections.
    pub(super) fn reclaim_descriptors(&mut self, allowance: usize) {
        self.connections
            .retain(|connection| !connection.evict_tx.is_closed());

        let mut evicted = 0;
        while evicted < EVICTION_BATCH && self.evict_newest(allowance) {
            evicted += 1;
        }

        if evicted > 0 {
            self.reduced_limit = Some(ReducedLimit {
                max: self.connections.len(),
                since: Instant::now(),
            });
        }
    }

    /// Evicts the busiest identity's newest connection, or returns `false` if no identity has more
    /// than `allowance`.
    fn evict_newest(&mut self, allowance: usize) -> bool {
        let mut usage_by_identity: HashMap<&Identity, Usage> = HashMap::new();
        for (index, connection) in self.connections.iter().enumerate() {
            let usage = usage_by_identity.entry(&connection.identity).or_default();
            usage.count += 1;
            usage.newest_index = index;
        }

        let busiest = usage_by_identity
            .into_values()
            .filter(|usage| usage.count > allowance)
            .max_by_key(|usage| (usage.count, usage.newest_index));
        let Some(busiest) = busiest else {
            return false;
        };

        let connection = self.connections.remove(busiest.newest_index);
        // Sending only fails if the connection has just closed anyway.
        let _ = connection.evict_tx.send(());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_with_most_connections_makes_room_for_others() {
        let mut connections = OpenConnections::new(3);
        let mut connect = |name: &str| {
            let (evict_tx, evict_rx) = oneshot::channel();
            connections
                .admit(&name.into(), evict_tx)
                .then_some(evict_rx)
        };
        let mut eve_connections: Vec<_> = (0..5).filter_map(|_| connect("eve")).collect();
        assert_eq!(eve_connections.len(), 3);
        let web_connections = connect("web").expect("admitted");
        let are_evicted = eve_connections
            .iter_mut()
            .map(|evict_rx| evict_rx.try_recv().is_ok());
        assert_eq!(are_evicted.collect::<Vec<_>>(), [false, false, true]);
        assert!(connect("eve").is_none());
        drop(web_connections);
        assert!(connect("eve").is_some());
    }

    #[test]
    fn limit_is_lowered_when_file_descriptors_run_out() {
        let mut connections = OpenConnections::new(1_000);
        let connect = |connections: &mut OpenConnections, name: &str| {
            let (evict_tx, evict_rx) = oneshot::channel();
            connections
                .admit(&name.into(), evict_tx)
                .then_some(evict_rx)
        };
        let mut eve_connections: Vec<_> = (0..100)
            .flat_map(|_| connect(&mut connections, "eve"))
            .collect();
        connections.reclaim_descriptors(10);
        let evicted = eve_connections
            .iter_mut()
            .flat_map(|evict_rx| evict_rx.try_recv());
        assert_eq!(evicted.count(), EVICTION_BATCH);
        assert!(connect(&mut connections, "eve").is_none());
        assert!(connect(&mut connections, "web").is_some());
    }
}
