//! A service's instance list, which is shared with its views.

use std::ops::Deref;
use std::sync::Arc;

use crate::model::instance::Instance;
use crate::model::name::{GroupName, InstanceId};

/// A full list grows by `1 / GROWTH_DIVISOR` instead of doubling, to limit unused capacity.
const GROWTH_DIVISOR: usize = 8;

/// A copy-on-write list of instances, sorted by their unique IDs.
///
/// A vector needs only 8 bytes per entry, much less than a tree. Insertion and removal take linear
/// time, which is fast enough for [`crate::model::limits::INSTANCES_MAX`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instances {
    sorted: Arc<Vec<Arc<Instance>>>,
    /// Total metadata size across all instances.
    metadata_bytes: usize,
}

impl Instances {
    /// Looks up an instance by ID.
    pub fn get(&self, id: &InstanceId) -> Option<&Arc<Instance>> {
        self.sorted.get(self.search(id).ok()?)
    }

    /// Returns a new list containing only the instances in `group`.
    pub(crate) fn for_group(&self, group: &GroupName) -> Instances {
        let sorted: Vec<_> = self
            .sorted
            .iter()
            .filter(|instance| instance.group() == group)
            .cloned()
            .collect();
        let metadata_bytes = sorted
            .iter()
            .map(|instance| instance.metadata_bytes())
            .sum();

        Instances {
            metadata_bytes,
            sorted: Arc::new(sorted),
        }
    }

    /// Returns the total metadata size across all instances.
    pub(crate) fn metadata_bytes(&self) -> usize {
        self.metadata_bytes
    }

    /// Returns a mutable reference to an instance. Its ID and metadata must not be modified.
    pub(crate) fn get_mut(&mut self, id: &InstanceId) -> Option<&mut Arc<Instance>> {
        let index = self.search(id).ok()?;
        Arc::make_mut(&mut self.sorted).get_mut(index)
    }

    /// Iterates mutably over the instances. Their IDs and metadata must not be modified.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Arc<Instance>> {
        Arc::make_mut(&mut self.sorted).iter_mut()
    }

    /// Inserts an instance, returning the previous one with the same ID.
    pub(crate) fn insert(&mut self, instance: Arc<Instance>) -> Option<Arc<Instance>> {
        let index = self.search(instance.id());
        self.metadata_bytes += instance.metadata_bytes();

        let sorted = Arc::make_mut(&mut self.sorted);
        match index {
            Ok(index) => {
                let replaced = std::mem::replace(&mut sorted[index], instance);
                self.metadata_bytes -= replaced.metadata_bytes();
                Some(replaced)
            }
            Err(index) => {
                if sorted.len() == sorted.capacity() {
                    sorted.reserve_exact(sorted.len() / GROWTH_DIVISOR + 1);
                }
                sorted.insert(index, instance);
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, id: &InstanceId) -> Option<Arc<Instance>> {
        let index = self.search(id).ok()?;
        let removed = Arc::make_mut(&mut self.sorted).remove(index);
        self.metadata_bytes -= removed.metadata_bytes();
        Some(removed)
    }

    fn search(&self, id: &InstanceId) -> Result<usize, usize> {
        self.sorted
            .binary_search_by(|instance| instance.id().cmp(id))
    }
}

impl Deref for Instances {
    type Target = [Arc<Instance>];

    fn deref(&self) -> &[Arc<Instance>] {
        &self.sorted
    }
}
