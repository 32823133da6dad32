//! The instances of one service, sorted by id. The list is shared with the service's views.

use std::ops::Deref;
use std::sync::Arc;

use crate::model::instance::Instance;
use crate::model::name::{GroupName, InstanceId};

/// A full list grows by one part in this many.
const GROWTH_DIVISOR: usize = 8;

/// A list of instances, sorted by id. Each id occurs once. A clone shares the
/// whole list until one of the two changes.
///
/// This is a vector and not a tree. An entry takes only 8 bytes, but an
/// insertion or a removal moves the entries after it. That is fast enough for
/// [`crate::model::limits::INSTANCES_MAX`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instances {
    sorted: Arc<Vec<Arc<Instance>>>,
    /// The size of the metadata of all instances.
    metadata_bytes: usize,
}

impl Instances {
    /// The instance with this id.
    pub fn get(&self, id: &InstanceId) -> Option<&Arc<Instance>> {
        self.sorted.get(self.search(id).ok()?)
    }

    /// The instances of one group.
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

    /// The size of the metadata of all instances.
    pub(crate) fn metadata_bytes(&self) -> usize {
        self.metadata_bytes
    }

    /// Mutable access to one instance. Its id and metadata must not change.
    pub(crate) fn get_mut(&mut self, id: &InstanceId) -> Option<&mut Arc<Instance>> {
        let index = self.search(id).ok()?;
        Arc::make_mut(&mut self.sorted).get_mut(index)
    }

    /// Mutable access to all instances. Their ids and metadata must not change.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Arc<Instance>> {
        Arc::make_mut(&mut self.sorted).iter_mut()
    }

    /// Adds an instance. Returns the instance that it replaces.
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

    /// Removes an instance.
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
