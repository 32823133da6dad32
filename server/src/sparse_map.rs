//! Frees the unused memory of a hash map.

use std::collections::HashMap;
use std::hash::Hash;

/// Call it after entries were removed. A map keeps its largest size, and the quota of an identity
/// counts only its entries.
pub(crate) fn shrink<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.len() < map.capacity() / 4 {
        map.shrink_to(2 * map.len());
    }
}
