//! Limits the connections of callers with a certificate. Otherwise one identity could use up the files of an instance.

use std::collections::HashMap;

use tokio::sync::oneshot;
use trimtab_tls::Identity;

#[derive(Debug)]
pub(super) struct OpenConnections {
    max: usize,
    /// The oldest first. A sender ends its connection. Some connections have ended already.
    open: Vec<(Identity, oneshot::Sender<()>)>,
}

impl OpenConnections {
    pub(super) fn new(max: usize) -> Self {
        let open = Vec::new();
        Self { max, open }
    }

    /// Whether a new connection may stay. At the limit, the identity with most connections loses its newest connection.
    pub(super) fn admit(&mut self, identity: &Identity, close: oneshot::Sender<()>) -> bool {
        if self.open.len() >= self.max.min(self.open.capacity()) {
            self.open.retain(|(_, close)| !close.is_closed());
        }
        if self.open.len() >= self.max {
            // The number of connections of each identity, and the position of the newest.
            let mut found: HashMap<&Identity, (usize, usize)> = HashMap::new();
            for (position, (identity, _)) in self.open.iter().enumerate() {
                let (count, newest) = found.entry(identity).or_default();
                (*count, *newest) = (*count + 1, position);
            }
            let own = found.get(identity).map_or(0, |(count, _)| *count);
            let most = found.into_values().max();
            let Some((_, newest)) = most.filter(|(count, _)| *count > own + 1) else {
                return false;
            };
            // It fails if the connection has just ended.
            let _ = self.open.remove(newest).1.send(());
        }
        self.open.push((identity.clone(), close));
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
        let mut of_eve: Vec<_> = (0..5).filter_map(|_| connect("eve")).collect();
        assert_eq!(of_eve.len(), 3);
        let of_web = connect("web").expect("admitted");
        let are_ended = of_eve.iter_mut().map(|it| it.try_recv().is_ok());
        assert_eq!(are_ended.collect::<Vec<_>>(), [false, false, true]);
        assert!(connect("eve").is_none());
        drop(of_web);
        assert!(connect("eve").is_some());
    }
}
