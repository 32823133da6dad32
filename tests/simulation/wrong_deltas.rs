//! Corrupts view deltas to simulate a buggy replica.

use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{ViewDelta, ViewUpdate, WatchResponse};

use crate::planted::PlantedBug;
use crate::world::World;

/// How often deltas are corrupted. Streams are reliable, so nothing else would make a caller
/// request a full view.
const CORRUPT_DELTAS_PER_MILLE: u64 = 20;

impl World {
    /// Occasionally corrupts a delta, which the caller must detect and recover from with a full
    /// view.
    pub(crate) fn maybe_corrupt_delta(&mut self, number: usize, response: &mut WatchResponse) {
        let Some(ResponseKind::Delta(delta)) = &mut response.kind else {
            return;
        };
        let should_corrupt = self.rng.per_mille(CORRUPT_DELTAS_PER_MILLE);
        self.counts.corrupted_deltas += u64::from(should_corrupt);
        match (self.setup.planted, should_corrupt) {
            // Drop this delta so that later ones are applied to the wrong base.
            (Some(PlantedBug::DeltaOnWrongBase), true) => response.kind = None,
            (Some(PlantedBug::DeltaOnWrongBase), false) => {
                if let Some(view) = self.callers[number].core.received_view(&delta.service) {
                    response.kind = Some(ResponseKind::View(apply_unchecked(view, delta)));
                }
            }
            (_, false) => {}
            (_, true) => match self.rng.index(4) {
                0 => delta.from_revision += 1,
                1 => delta.digest ^= 1,
                2 => delta.statuses.clear(),
                _ => delta.instances.clear(),
            },
        }
    }
}

/// Applies a delta without verifying its base revision or digest.
fn apply_unchecked(view: &ReceivedView, delta: &ViewDelta) -> ViewUpdate {
    let mut view = trimtab_proto::view::decode(&view.encode()).expect("a view");
    view.revision = delta.revision;
    let route = view.route.get_or_insert_default();
    if !delta.weights.is_empty() {
        route.weights.clone_from(&delta.weights);
        route.bucket_order.clone_from(&delta.bucket_order);
    }
    if let Some(all) = &delta.rules {
        route.rules.clone_from(&all.rules);
    }
    route.policy = delta.policy.or(route.policy);
    view.groups.retain(|group| {
        let is_replaced = delta
            .groups
            .iter()
            .any(|changed| changed.name == group.name);
        !is_replaced && !delta.removed_groups.contains(&group.name)
    });
    view.groups.extend(delta.groups.iter().cloned());
    view.instances.retain(|instance| {
        let is_replaced = delta
            .instances
            .iter()
            .any(|changed| changed.id == instance.id);
        !is_replaced && !delta.removed_instances.contains(&instance.id)
    });
    for instance in &mut view.instances {
        let status = delta
            .statuses
            .iter()
            .find(|change| change.id == instance.id);
        instance.status = status.map_or(instance.status, |change| change.status);
    }
    view.instances.extend(delta.instances.iter().cloned());
    view.instances.sort_by(|a, b| a.id.cmp(&b.id));
    trimtab_proto::view::encode(view)
}
