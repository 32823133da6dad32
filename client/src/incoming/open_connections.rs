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
    /// A temporary lower limit, and when it was set. Running out of descriptors before reaching
    /// `max` shows that the process needs more of them for other purposes.
    reduced_limit: Option<(usize, Instant)>,
    /// Each connection's identity and eviction signal, oldest first. May include closed
    /// connections.
    open: Vec<(Identity, oneshot::Sender<()>)>,
}

impl OpenConnections {
    pub(super) fn new(max: usize) -> Self {
        Self {
            max,
            reduced_limit: None,
            open: Vec::new(),
        }
    }

    /// Returns `true` if a new connection is admitted.
    ///
    /// At the limit, the identity with the most connections loses its newest one.
    pub(super) fn admit(&mut self, identity: &Identity, close: oneshot::Sender<()>) -> bool {
        let reduced_limit = self
            .reduced_limit
            .filter(|(_, at)| at.elapsed() < REDUCED_LIMIT_DURATION);
        let max = reduced_limit.map_or(self.max, |(max, _)| max);

        // Amortize the scan by only pruning closed connections at the limit or when the vector is
        // full.
        if self.open.len() >= max.min(self.open.capacity()) {
            self.open.retain(|(_, close)| !close.is_closed());
        }

        if self.open.len() >= max {
            let already_open = self
                .open
                .iter()
                .filter(|(other, _)| other == identity)
                .count();
            // Only evict from an identity that has more connections than the new caller will have.
            if !self.evict_newest(already_open + 1) {
                return false;
            }
        }

        self.open.push((identity.clone(), close));
        true
    }

    /// Recovers from descriptor exhaustion by evicting from identities with more than `kept`
    /// connections.
    pub(super) fn free_files(&mut self, kept: usize) {
        self.open.retain(|(_, close)| !close.is_closed());

        let mut ended = 0;
        while ended < EVICTION_BATCH && self.evict_newest(kept) {
            ended += 1;
        }

        if ended > 0 {
            self.reduced_limit = Some((self.open.len(), Instant::now()));
        }
    }

    /// Evicts the busiest identity's newest connection, or returns `false` if no identity has more
    /// than `kept`.
    fn evict_newest(&mut self, kept: usize) -> bool {
        // Maps each identity to its connection count and the index of its newest connection.
        let mut found: HashMap<&Identity, (usize, usize)> = HashMap::new();
        for (position, (identity, _)) in self.open.iter().enumerate() {
            let (count, newest) = found.entry(identity).or_default();
            *count += 1;
            *newest = position;
        }

        let most = found.into_values().max();
        let Some((_, newest)) = most.filter(|(count, _)| *count > kept) else {
            return false;
        };

        // Sending only fails if the connection has just closed anyway.
        let _ = self.open.remove(newest).1.send(());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_with_most_connections_makes_room_for_others() {
        let mut open = OpenConnections::new(3);
        let mut connect = |name: &str| {
            let (close, closed) = oneshot::channel();
            open.admit(&name.into(), close).then_some(closed)
        };
        let mut eve_connections: Vec<_> = (0..5).filter_map(|_| connect("eve")).collect();
        assert_eq!(eve_connections.len(), 3);
        let web_connections = connect("web").expect("admitted");
        let are_ended = eve_connections
            .iter_mut()
            .map(|closed| closed.try_recv().is_ok());
        assert_eq!(are_ended.collect::<Vec<_>>(), [false, false, true]);
        assert!(connect("eve").is_none());
        drop(web_connections);
        assert!(connect("eve").is_some());
    }

    #[test]
    fn limit_is_lowered_when_file_descriptors_run_out() {
        let mut open = OpenConnections::new(1_000);
        let connect = |open: &mut OpenConnections, name: &str| {
            let (close, closed) = oneshot::channel();
            open.admit(&name.into(), close).then_some(closed)
        };
        let mut eve_connections: Vec<_> =
            (0..100).flat_map(|_| connect(&mut open, "eve")).collect();
        open.free_files(10);
        let ended = eve_connections
            .iter_mut()
            .flat_map(|closed| closed.try_recv());
        assert_eq!(ended.count(), EVICTION_BATCH);
        assert!(connect(&mut open, "eve").is_none());
        assert!(connect(&mut open, "web").is_some());
    }
}
