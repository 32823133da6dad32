//! An index of each service's callers by acknowledged revision.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use trimtab_registry::name::ServiceName;

use crate::callers::connected::ConnectionId;

/// Caller counts for one service.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CallerCount {
    pub callers: usize,
    /// How many callers have acknowledged the requested revision.
    pub confirmed: usize,
    /// How many callers are rejecting updates.
    pub rejecting: usize,
    /// The lowest revision that a lagging caller has acknowledged, for each ack deadline.
    ///
    /// The key is the number of seconds that a caller is allowed to take to ack a change, which
    /// depends on the kind of caller.
    pub lowest_behind: BTreeMap<u32, u64>,
}

impl CallerCount {
    /// Records a lagging caller. Callers that have never acked are new rather than lagging, and are
    /// ignored.
    pub(crate) fn add_lagging(&mut self, confirms_within_seconds: u32, confirmed: u64) {
        if confirmed > 0 {
            let lowest = self
                .lowest_behind
                .entry(confirms_within_seconds)
                .or_insert(confirmed);
            *lowest = confirmed.min(*lowest);
        }
    }
}

/// Each service's callers, in ascending order of acknowledged revision.
#[derive(Debug, Default)]
pub(crate) struct AckedRevisions(HashMap<ServiceName, BTreeSet<(u64, ConnectionId)>>);

impl AckedRevisions {
    /// Returns a service's lowest acknowledged revision, or `None` if it has no callers.
    pub(crate) fn lowest(&self, service: &ServiceName) -> Option<u64> {
        lowest(self.0.get(service)?)
    }

    /// Iterates over a service's callers in ascending revision order.
    pub(crate) fn callers(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = (u64, ConnectionId)> {
        self.0.get(service).into_iter().flatten().copied()
    }

    /// Counts a service's callers and how many have acknowledged `revision`.
    pub(crate) fn count(&self, service: &ServiceName, revision: u64) -> CallerCount {
        let callers = self.0.get(service).map_or(0, BTreeSet::len);
        let lagging = self
            .callers(service)
            .take_while(|(acked, _)| *acked < revision);
        CallerCount {
            callers,
            confirmed: callers - lagging.count(),
            ..CallerCount::default()
        }
    }

    pub(crate) fn add(&mut self, service: &ServiceName, caller: ConnectionId, revision: u64) {
        let acks = match self.0.get_mut(service) {
            Some(acks) => acks,
            None => self.0.entry(service.clone()).or_default(),
        };
        acks.insert((revision, caller));
    }

    pub(crate) fn remove(&mut self, service: &ServiceName, caller: ConnectionId, revision: u64) {
        if let Some(acks) = self.0.get_mut(service) {
            acks.remove(&(revision, caller));
            if acks.is_empty() {
                self.0.remove(service);
            }
        }
    }

    /// Advances a caller's revision. Returns whether the service's lowest revision changed.
    pub(crate) fn advance(
        &mut self,
        service: &ServiceName,
        caller: ConnectionId,
        from: u64,
        to: u64,
    ) -> bool {
        let Some(acks) = self.0.get_mut(service) else {
            return false;
        };
        let before = lowest(acks);
        acks.remove(&(from, caller));
        acks.insert((to, caller));
        lowest(acks) != before
    }
}

fn lowest(acks: &BTreeSet<(u64, ConnectionId)>) -> Option<u64> {
    acks.first().map(|(revision, _)| *revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_revision_follows_the_slowest_caller() {
        let catalog = ServiceName::parse("catalog").expect("valid");
        let [one, two] = [1, 2].map(ConnectionId);
        let mut acked = AckedRevisions::default();
        assert_eq!(acked.lowest(&catalog), None);
        acked.add(&catalog, one, 0);
        acked.add(&catalog, two, 0);
        assert!(!acked.advance(&catalog, one, 0, 7));
        assert_eq!(acked.lowest(&catalog), Some(0));
        assert!(acked.advance(&catalog, two, 0, 9));
        assert_eq!(acked.lowest(&catalog), Some(7));
        let count = acked.count(&catalog, 8);
        assert_eq!((count.callers, count.confirmed), (2, 1));
        acked.remove(&catalog, one, 7);
        assert_eq!(acked.callers(&catalog).collect::<Vec<_>>(), [(9, two)]);
        acked.remove(&catalog, two, 9);
        assert!(acked.0.is_empty());
    }
}
