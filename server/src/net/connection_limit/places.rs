//! Places that a connection can lose: during the TLS handshake, and always on the ports for metrics
//! and DNS. When all are in use, a new connection gets one of them.
//!
//! Otherwise one host could hold all places with connections that send nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::net::connection_limit::locked;

/// Clones share the places.
#[derive(Clone, Debug, Default)]
pub(crate) struct Places(Arc<Mutex<Holders>>);

#[derive(Debug, Default)]
struct Holders {
    next: u64,
    /// The connections of each host, the oldest first.
    by_host: HashMap<IpAddr, BTreeMap<u64, Holder>>,
}

#[derive(Debug)]
struct Holder {
    permit: OwnedSemaphorePermit,
    /// Dropping it ends the connection.
    _end: oneshot::Sender<()>,
}

/// Free again when it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    host: IpAddr,
    number: u64,
    places: Places,
}

impl Places {
    /// Adds a connection. It must end when the receiver returns.
    pub(crate) fn begin(
        &self,
        host: IpAddr,
        permit: OwnedSemaphorePermit,
    ) -> (Place, oneshot::Receiver<()>) {
        let (end, ended) = oneshot::channel();
        let mut holders = locked(&self.0);
        let number = holders.next;
        holders.next += 1;
        let of_host = holders.by_host.entry(host).or_default();
        of_host.insert(number, Holder { permit, _end: end });
        let place = Place {
            host,
            number,
            places: self.clone(),
        };
        (place, ended)
    }

    /// Ends the oldest connection of the host that has most of them, and frees its place.
    pub(crate) fn end_one(&self) {
        let by_host = &mut locked(&self.0).by_host;
        let rank = |of_host: &BTreeMap<u64, Holder>| {
            let oldest = of_host.first_key_value().map(|(number, _)| *number);
            (of_host.len(), Reverse(oldest))
        };
        if let Some(most) = by_host.values_mut().max_by_key(|of_host| rank(of_host)) {
            most.pop_first();
        }
    }
}

impl Place {
    /// Keeps the place until the permit is dropped. `None` if another connection got it.
    pub(crate) fn keep(self) -> Option<OwnedSemaphorePermit> {
        self.remove()
    }

    fn remove(&self) -> Option<OwnedSemaphorePermit> {
        let by_host = &mut locked(&self.places.0).by_host;
        let of_host = by_host.get_mut(&self.host)?;
        let place = of_host.remove(&self.number);
        if of_host.is_empty() {
            by_host.remove(&self.host);
        }
        Some(place?.permit)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn host_with_most_connections_loses_its_oldest() {
        let places = Places::default();
        let permits = Arc::new(Semaphore::new(4));
        let mut begun: Vec<_> = [1, 2, 2, 3]
            .into_iter()
            .map(|last| {
                let permit = Arc::clone(&permits).try_acquire_owned();
                places.begin([127, 0, 0, last].into(), permit.expect("a place"))
            })
            .collect();
        let mut expected = Vec::new();
        for ended in [1, 0, 2] {
            places.end_one();
            expected.push(ended);
            for (index, (_, receiver)) in begun.iter_mut().enumerate() {
                let is_ended = receiver.try_recv() == Err(TryRecvError::Closed);
                assert_eq!(is_ended, expected.contains(&index), "{index}");
            }
            assert_eq!(permits.available_permits(), expected.len());
        }
        let (last, _) = begun.pop().expect("the last");
        assert!(last.keep().is_some());
        let (ended, _) = begun.pop().expect("another one");
        assert!(ended.keep().is_none());
        drop(begun);
        assert!(locked(&places.0).by_host.is_empty());
    }
}
