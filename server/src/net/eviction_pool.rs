//! A fixed-size pool of connection permits with fair eviction.
//!
//! When the pool is full, the owner with the most permits loses its oldest one. This is the only
//! way that one connection can displace another.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;
use trimtab_tls::Identity;

use crate::net::admission::limits::EVICTION_TIMEOUT;

#[derive(Debug)]
pub(crate) struct EvictionPool {
    permits: Arc<Semaphore>,
    holders: Arc<Mutex<Holders>>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) enum Owner {
    Host(IpAddr),
    /// All clients without a certificate share the `None` identity.
    Identity(Option<Identity>),
}

/// A slot in the pool. When [`Permit::evicted`] completes, the holder must close its connection and
/// drop the permit.
#[derive(Debug)]
pub(crate) struct Permit {
    owner: Owner,
    id: u64,
    holders: Arc<Mutex<Holders>>,
    evicted: oneshot::Receiver<()>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct Holders {
    next_id: u64,
    /// Each owner's permit holders, oldest first. Dropping a sender evicts its holder.
    permits_by_owner: HashMap<Owner, BTreeMap<u64, oneshot::Sender<()>>>,
}

impl EvictionPool {
    pub(crate) fn new(size: usize) -> EvictionPool {
        EvictionPool {
            permits: Arc::new(Semaphore::new(size)),
            holders: Arc::default(),
        }
    }

    /// Acquires a permit for a short-lived connection.
    ///
    /// Always evicts if the pool is full, since a new connection is more likely to be useful than
    /// an old one.
    pub(crate) async fn acquire(&self, owner: Owner) -> Option<Permit> {
        self.acquire_evicting_above(owner, 0).await
    }

    /// Acquires a permit for a long-lived connection.
    ///
    /// If the pool is full, this takes a permit from another owner, but only if that owner would
    /// still have at least as many as `owner`. The restriction keeps clients from endlessly
    /// evicting each other.
    pub(super) async fn acquire_fair_share(&self, owner: Owner) -> Option<Permit> {
        let permit_count = self
            .holders
            .lock()
            .permits_by_owner
            .get(&owner)
            .map(BTreeMap::len);
        let count_after_acquiring = permit_count.unwrap_or(0) + 1;
        self.acquire_evicting_above(owner, count_after_acquiring)
            .await
    }

    /// Evicts one holder, returning `false` if there are none.
    pub(super) fn evict(&self) -> bool {
        self.evict_above(0)
    }

    /// Returns the number of holders that haven't been evicted.
    pub(super) fn holder_count(&self) -> usize {
        let holders = self.holders.lock();
        holders.permits_by_owner.values().map(BTreeMap::len).sum()
    }

    async fn acquire_evicting_above(&self, owner: Owner, threshold: usize) -> Option<Permit> {
        let permit = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) if self.evict_above(threshold) => wait_for_evicted(&self.permits).await?,
            Err(_) => return None,
        };

        let (evict, evicted) = oneshot::channel();
        let mut holders = self.holders.lock();
        let id = holders.next_id;
        holders.next_id += 1;
        let owner_permits = holders.permits_by_owner.entry(owner.clone()).or_default();
        owner_permits.insert(id, evict);

        Some(Permit {
            owner,
            id,
            holders: Arc::clone(&self.holders),
            evicted,
            _permit: permit,
        })
    }

    /// Finds the owner with the most permits and, if it has more than `threshold`, evicts its
    /// oldest permit. Returns whether a permit was evicted.
    fn evict_above(&self, threshold: usize) -> bool {
        let mut holders = self.holders.lock();
        let owners = holders.permits_by_owner.values_mut();
        let largest_owner = owners
            .filter(|owner_permits| owner_permits.len() > threshold)
            .max_by_key(|owner_permits| {
                (
                    owner_permits.len(),
                    Reverse(owner_permits.keys().next().copied()),
                )
            });
        largest_owner.and_then(BTreeMap::pop_first).is_some()
    }
}

impl Permit {
    /// Waits until this permit is evicted.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn evicted(&mut self) {
        if !self.evicted.is_terminated() {
            // The pool signals eviction by dropping the sender, so an error is the expected result.
            let _ = (&mut self.evicted).await;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let permits_by_owner = &mut self.holders.lock().permits_by_owner;
        if let Some(owner_permits) = permits_by_owner.get_mut(&self.owner) {
            owner_permits.remove(&self.id);
            if owner_permits.is_empty() {
                permits_by_owner.remove(&self.owner);
            }
        }
    }
}

/// Waits for an evicted connection to close, then takes its permit. Waiting ensures that the old
/// socket and its memory are freed before the new connection proceeds.
pub(super) async fn wait_for_evicted(permits: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    let acquired = timeout(EVICTION_TIMEOUT, Arc::clone(permits).acquire_owned());
    match acquired.await {
        Ok(Ok(permit)) => Some(permit),
        Ok(Err(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    fn host(last: u8) -> Owner {
        Owner::Host([127, 0, 0, last].into())
    }

    /// Fills a pool with one permit per entry in `hosts`. Each holder's task returns its index when
    /// evicted.
    async fn full_pool(hosts: &[u8]) -> (EvictionPool, JoinSet<usize>) {
        let (pool, mut holders) = (EvictionPool::new(hosts.len()), JoinSet::new());
        for (index, last) in hosts.iter().enumerate() {
            let mut permit = pool.acquire(host(*last)).await.expect("free");
            holders.spawn(async move {
                permit.evicted().await;
                index
            });
        }
        (pool, holders)
    }

    #[tokio::test(start_paused = true)]
    async fn owner_with_most_permits_loses_its_oldest() {
        let (pool, mut holders) = full_pool(&[1, 2, 2, 3]).await;
        let mut new = Vec::new();
        for (last, expected) in [(4, 1), (5, 0), (6, 2), (7, 3)] {
            new.push(pool.acquire(host(last)).await.expect("a permit"));
            let evicted = holders.join_next().await.expect("a holder");
            assert_eq!(evicted.expect("no panic"), expected);
        }
        drop(new);
        assert!(pool.holders.lock().permits_by_owner.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn owner_gets_no_more_than_a_fair_share_of_a_full_pool() {
        let (pool, _holders) = full_pool(&[1, 1, 1]).await;
        assert!(pool.acquire_fair_share(host(1)).await.is_none());
        let _first = pool.acquire_fair_share(host(2)).await.expect("a permit");
        assert!(pool.acquire_fair_share(host(2)).await.is_none());
    }
}
