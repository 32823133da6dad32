//! Limits the connections of callers with a certificate. Otherwise one identity could use up the
//! files of an instance.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

type Identity = Arc<str>;

/// The number of connections that end when the process has no free file.
const EVICTION_BATCH: usize = 32;

/// How long the limit stays lower after the process had no free file.
const REDUCED_LIMIT_DURATION: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct OpenConnections {
    max: usize,
    /// A lower limit, and when it was set. It is set when the files run out below `max`, because
    /// the process then needs more of them for other uses.
    reduced_limit: Option<(usize, Instant)>,
    /// The identity of each connection and a sender that closes it, the oldest first. Some of the
    /// connections have ended already.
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

    /// Whether a new connection may stay. At the limit, the identity with most connections loses
    /// its newest connection.
    pub(super) fn admit(&mut self, identity: &Identity, close: oneshot::Sender<()>) -> bool {
        let reduced_limit = self
            .reduced_limit
            .filter(|(_, at)| at.elapsed() < REDUCED_LIMIT_DURATION);
        let max = reduced_limit.map_or(self.max, |(max, _)| max);

        // Ended connections are removed only at the limit or before the vector would grow, so that
        // most calls need no scan.
        if self.open.len() >= max.min(self.open.capacity()) {
            self.open.retain(|(_, close)| !close.is_closed());
        }

        if self.open.len() >= max {
            let already_open = self
                .open
                .iter()
                .filter(|(other, _)| other == identity)
                .count();
            // The new connection displaces another only if that identity has more connections than
            // this one will have.
            if !self.evict_newest(already_open + 1) {
                return false;
            }
        }

        self.open.push((identity.clone(), close));
        true
    }

    /// Call it when the process has no free file. Ends connections of identities that have more
    /// than `kept`.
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

    /// Ends the newest connection of the identity with most connections, if it has more than
    /// `kept`.
    fn evict_newest(&mut self, kept: usize) -> bool {
        // The number of connections of each identity, and the position of the newest.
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

        // Sending fails only if the connection has just ended by itself.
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
    fn limit_is_lowered_when_the_process_has_no_free_file() {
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
