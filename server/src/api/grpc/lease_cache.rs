//! Caches a keepalive stream's parsed lease keys.
//!
//! Clients send their leases in the same order every time, so a lookup first checks the entry after
//! the previous match. It only parses and hashes the name on a miss.

use std::collections::HashMap;

use trimtab_proto::v1::LeaseRef;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::rejection::Invalid;

use crate::{convert, sparse_map};

#[derive(Debug)]
pub(super) struct CachedLease {
    pub(super) key: LeaseKey,
    /// The value of the lease move counter when this stream last claimed the lease, or `None` if it
    /// never has.
    pub(super) claimed_at_move: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct LeaseCache {
    entries: Vec<CachedLease>,
    /// Each lease's position in `entries`.
    indexes: HashMap<LeaseKey, usize>,
    /// The position in `entries` that the next lookup checks first.
    next_index: usize,
}

impl LeaseCache {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Iterates over the keys in insertion order, except that removals reorder them.
    pub(super) fn keys(&self) -> impl Iterator<Item = &LeaseKey> {
        self.entries.iter().map(|entry| &entry.key)
    }

    /// Looks up a lease, inserting it if it's new.
    pub(super) fn get_or_insert(
        &mut self,
        lease_ref: &LeaseRef,
    ) -> Result<&mut CachedLease, Invalid> {
        let index = if self.is_at(self.next_index, lease_ref) {
            self.next_index
        } else {
            self.find_or_insert(lease_ref)?
        };

        self.next_index = if index + 1 < self.entries.len() {
            index + 1
        } else {
            0
        };

        Ok(&mut self.entries[index])
    }

    pub(super) fn remove(&mut self, key: &LeaseKey) {
        let Some(index) = self.indexes.remove(key) else {
            return;
        };
        self.entries.swap_remove(index);
        if let Some(moved) = self.entries.get(index) {
            self.indexes.insert(moved.key.clone(), index);
        }

        sparse_map::shrink(&mut self.indexes);
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    fn find_or_insert(&mut self, lease_ref: &LeaseRef) -> Result<usize, Invalid> {
        let key = convert::parse_lease_key(lease_ref)?;
        if let Some(index) = self.indexes.get(&key) {
            return Ok(*index);
        }
        let index = self.entries.len();
        self.indexes.insert(key.clone(), index);
        self.entries.push(CachedLease {
            key,
            claimed_at_move: None,
        });
        Ok(index)
    }

    fn is_at(&self, index: usize, lease_ref: &LeaseRef) -> bool {
        self.entries
            .get(index)
            .is_some_and(|CachedLease { key, .. }| {
                key.lease.0 == lease_ref.lease
                    && key.instance.as_str() == lease_ref.instance_id
                    && key.service.as_str() == lease_ref.service
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease_ref(instance: &str, lease: u64) -> LeaseRef {
        LeaseRef {
            service: "catalog".to_owned(),
            instance_id: instance.to_owned(),
            lease,
        }
    }

    fn assert_found(cache: &mut LeaseCache, lease_ref: &LeaseRef) {
        let CachedLease { key, .. } = cache.get_or_insert(lease_ref).expect("names");
        assert_eq!(convert::lease_ref(key), *lease_ref);
    }

    #[test]
    fn cached_leases_are_found_in_any_order() {
        let mut cache = LeaseCache::default();
        let leases: Vec<LeaseRef> = (1..=20)
            .map(|number| lease_ref(&format!("i{number}"), number))
            .collect();
        for _ in 0..3 {
            leases
                .iter()
                .for_each(|lease| assert_found(&mut cache, lease));
        }
        leases
            .iter()
            .rev()
            .for_each(|lease| assert_found(&mut cache, lease));
        assert_eq!(cache.len(), 20);
    }

    #[test]
    fn removed_lease_can_be_added_again() {
        let mut cache = LeaseCache::default();
        let leases: Vec<LeaseRef> = (1..=5)
            .map(|number| lease_ref(&format!("i{number}"), number))
            .collect();
        leases
            .iter()
            .for_each(|lease| assert_found(&mut cache, lease));
        let key = convert::parse_lease_key(&leases[1]).expect("names");
        for _ in 0..2 {
            cache.remove(&key);
            assert_eq!(cache.len(), 4);
        }
        leases
            .iter()
            .for_each(|lease| assert_found(&mut cache, lease));
        assert_eq!(cache.len(), 5);
    }

    #[test]
    fn leases_of_one_registration_are_distinguished() {
        let mut cache = LeaseCache::default();
        let leases: Vec<LeaseRef> = (1..=5)
            .map(|number| lease_ref(&format!("i{number}"), 7))
            .collect();
        leases
            .iter()
            .for_each(|lease| assert_found(&mut cache, lease));
        leases
            .iter()
            .rev()
            .for_each(|lease| assert_found(&mut cache, lease));
        assert_eq!(cache.len(), 5);
        for lease in &leases {
            let key = convert::parse_lease_key(lease).expect("names");
            cache.remove(&key);
        }
        assert_eq!(cache.len(), 0);
        assert!(cache.get_or_insert(&lease_ref("i 1", 7)).is_err());
    }
}
