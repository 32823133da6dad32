//! Releases excess hash map capacity.

use std::collections::HashMap;
use std::hash::Hash;

/// Shrinks `map` if it's less than a quarter full.
///
/// Call this after removing entries. Maps never shrink on their own, and per-identity quotas only
/// count live entries.
pub(crate) fn shrink<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.len() < map.capacity() / 4 {
        map.shrink_to(2 * map.len());
    }
}
