//! Releases excess hash map capacity.

use std::collections::HashMap;
use std::hash::Hash;

/// Shrinks `map` if it's less than a quarter full.
///
/// Call this after removing entries, because maps never shrink on their own. Quotas only count live
/// entries, so leftover capacity would let a client hold memory beyond its quota.
pub(crate) fn shrink<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.len() < map.capacity() / 4 {
        map.shrink_to(2 * map.len());
    }
}
