//! Caches the xDS snapshot of each view for all clients.

use std::cell::Cell;
use std::sync::{Arc, Weak};

use dashmap::DashMap;
use trimtab_registry::name::ServiceName;

use crate::api::xds::host_resolver::{HostResolver, Resolution};
use crate::api::xds::snapshot::{Audience, ServiceSnapshot};
use crate::views::encoded_view::Published;

/// Snapshots that are used by a stream.
#[derive(Debug, Default)]
pub(super) struct SnapshotCache {
    known: DashMap<(ServiceName, Audience), CachedSnapshot>,
    /// Resolves host names of instances.
    pub(super) hosts: HostResolver,
}

/// A snapshot and the lookups it is based on.
#[derive(Debug, Default)]
struct CachedSnapshot {
    snapshot: Weak<ServiceSnapshot>,
    /// The round of lookups for the service. `None` without host names.
    round: Option<u64>,
}

#[derive(Debug)]
pub(super) enum CacheLookup {
    /// The snapshot, if the service is registered. The flag is true if it has host names, whose
    /// addresses may change.
    Ready(Option<Arc<ServiceSnapshot>>, bool),
    /// Host names are being resolved.
    Pending,
}

impl SnapshotCache {
    /// Returns the snapshot of a view for one kind of client.
    pub(super) fn of(&self, published: &Published, audience: Audience) -> CacheLookup {
        let Some(view) = published.present().map(|present| &present.view) else {
            return CacheLookup::Ready(None, false);
        };
        // The lock makes other streams wait instead of building the same snapshot.
        let mut known = (self.known)
            .entry((view.service.clone(), audience))
            .or_default();
        let round = self.hosts.round(&view.service);
        let is_old = known.round.is_some_and(|made_in| made_in != round);
        let is_same =
            |snapshot: &Arc<ServiceSnapshot>| snapshot.revision == view.revision.0 && !is_old;
        if let Some(snapshot) = known.snapshot.upgrade().filter(is_same) {
            return CacheLookup::Ready(Some(snapshot), known.round.is_some());
        }
        let (has_names, is_complete) = (Cell::new(false), Cell::new(true));
        let snapshot = ServiceSnapshot::of(view, audience, |address| {
            let (found, is_name) = self.hosts.find(&view.service, address);
            has_names.set(has_names.get() || is_name);
            match found {
                Resolution::Address(at) => Some(at),
                Resolution::NotFound => None,
                Resolution::Pending => {
                    is_complete.set(false);
                    None
                }
            }
        });
        if has_names.get() {
            self.hosts.drop_unused(view);
        }
        if !is_complete.get() {
            return CacheLookup::Pending;
        }
        let snapshot = Arc::new(snapshot);
        *known = CachedSnapshot {
            snapshot: Arc::downgrade(&snapshot),
            round: has_names.get().then_some(round),
        };
        CacheLookup::Ready(Some(snapshot), has_names.get())
    }

    /// Drops snapshots that no stream uses.
    pub(super) fn evict_unused(&self) {
        self.known
            .retain(|_, cached| cached.snapshot.strong_count() > 0);
    }
}
