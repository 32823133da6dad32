//! Rollout storage, indexed by ID and by service.

use std::sync::Arc;

use imbl::OrdMap;

use crate::model::limits::{ENDED_ROLLOUTS_MAX, ENDED_ROLLOUTS_TOTAL_MAX};
use crate::model::name::ServiceName;
use crate::model::revision::Revision;
use crate::model::rollout::Rollout;

/// All live and recently finished rollouts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rollouts {
    /// Rollouts that are under analysis or awaiting a teardown. See [`Rollout::is_open`].
    open: OrdMap<Revision, Arc<Rollout>>,
    closed: OrdMap<Revision, Arc<Rollout>>,
    /// Each service's rollout IDs, oldest first.
    by_service: OrdMap<ServiceName, Vec<Revision>>,
}

impl Rollouts {
    /// Looks up a rollout by ID.
    pub fn get(&self, id: Revision) -> Option<&Arc<Rollout>> {
        self.open.get(&id).or_else(|| self.closed.get(&id))
    }

    /// Returns the rollouts that are under analysis or awaiting a teardown, newest first.
    pub fn open(&self) -> impl ExactSizeIterator<Item = &Arc<Rollout>> {
        self.open.values().rev()
    }

    /// Returns the rollouts that need no further work, newest first.
    pub fn closed(&self) -> impl Iterator<Item = &Arc<Rollout>> {
        self.closed.values().rev()
    }

    /// Returns a service's rollouts and bakes, newest first.
    pub fn for_service(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = &Arc<Rollout>> + use<'_> {
        let ids = self.by_service.get(service).into_iter().flatten();
        ids.rev().filter_map(|id| self.get(*id))
    }

    /// Returns the rollout or bake that is currently analyzing `service`.
    pub fn under_analysis(&self, service: &ServiceName) -> Option<&Arc<Rollout>> {
        self.for_service(service)
            .next()
            .filter(|rollout| rollout.is_under_analysis())
    }

    /// Returns a service's live rollout or bake.
    pub fn live(&self, service: &ServiceName) -> Option<&Arc<Rollout>> {
        self.for_service(service)
            .next()
            .filter(|rollout| rollout.is_live())
    }

    /// Inserts or replaces a rollout, evicting the oldest closed ones beyond the retention limits.
    pub(crate) fn store(&mut self, rollout: Arc<Rollout>) {
        self.insert(Arc::clone(&rollout));
        if rollout.is_open() {
            return;
        }

        for canary in &rollout.canaries {
            self.drop_closed(&canary.service, ENDED_ROLLOUTS_MAX);
        }
        if self.closed.len() > ENDED_ROLLOUTS_TOTAL_MAX
            && let Some((oldest, _)) = self.closed.get_min()
        {
            self.remove(*oldest);
        }
    }

    /// Drops all but the newest `keep` of a service's closed rollouts.
    pub(crate) fn drop_closed(&mut self, service: &ServiceName, keep: usize) {
        let closed = self
            .for_service(service)
            .filter(|rollout| !rollout.is_open());
        let ids: Vec<Revision> = closed.skip(keep).map(|rollout| rollout.id).collect();
        for id in ids {
            self.remove(id);
        }
    }

    fn insert(&mut self, rollout: Arc<Rollout>) {
        let id = rollout.id;
        for canary in &rollout.canaries {
            let ids = self.by_service.entry(canary.service.clone()).or_default();
            if let Err(index) = ids.binary_search(&id) {
                ids.insert(index, id);
            }
        }

        let (other_map, target_map) = if rollout.is_open() {
            (&mut self.closed, &mut self.open)
        } else {
            (&mut self.open, &mut self.closed)
        };
        other_map.remove(&id);
        target_map.insert(id, rollout);
    }

    pub(crate) fn remove(&mut self, id: Revision) {
        let Some(rollout) = self.closed.remove(&id).or_else(|| self.open.remove(&id)) else {
            return;
        };
        for canary in &rollout.canaries {
            if let Some(ids) = self.by_service.get_mut(&canary.service) {
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.by_service.remove(&canary.service);
                }
            }
        }
    }
}

impl FromIterator<Arc<Rollout>> for Rollouts {
    fn from_iter<I: IntoIterator<Item = Arc<Rollout>>>(iter: I) -> Self {
        let mut rollouts = Self::default();
        for rollout in iter {
            rollouts.insert(rollout);
        }
        rollouts
    }
}
