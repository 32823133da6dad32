//! Coalesces watch responses that are waiting to be applied.
//!
//! Applying a delta takes time proportional to the view's size, so a large service's deltas can
//! arrive faster than the client applies them. The client catches up by merging each service's
//! pending deltas.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;

use trimtab_proto::v1::watch_response::Kind;
use trimtab_proto::v1::{Instance, InstanceStatusChange, ViewDelta, WatchResponse};

/// Merges each service's consecutive deltas, preserving the overall effect of `responses`.
pub fn merge_deltas(responses: Vec<WatchResponse>) -> Vec<WatchResponse> {
    let mut chains: Vec<Chain> = Vec::new();
    // A chain is a run of deltas to merge. This maps each service to the chain that its next delta
    // can join.
    let mut open_chains: HashMap<String, ChainEnd> = HashMap::new();

    for response in responses {
        // Merging moves a delta earlier, to the start of its chain. A delta mustn't move ahead of
        // another kind of response or a change in `possibly_stale`, so both of those close all
        // chains.
        let was_stale = chains.last().map(|chain| chain.first.possibly_stale);
        let is_delta = matches!(response.kind, Some(Kind::Delta(_)));
        if !is_delta || was_stale != Some(response.possibly_stale) {
            open_chains.clear();
        }

        let Some(Kind::Delta(delta)) = &response.kind else {
            chains.push(Chain::new(response));
            continue;
        };
        match open_chains.get_mut(&delta.service) {
            Some(end) if end.revision == delta.from_revision => {
                end.revision = delta.revision;
                chains[end.position].later_deltas.push(delta.clone());
            }
            _ => {
                let end = ChainEnd {
                    position: chains.len(),
                    revision: delta.revision,
                };
                open_chains.insert(delta.service.clone(), end);
                chains.push(Chain::new(response));
            }
        }
    }

    chains.into_iter().map(Chain::into_response).collect()
}

/// A response and the subsequent deltas to merge into it.
struct Chain {
    first: WatchResponse,
    later_deltas: Vec<ViewDelta>,
}

/// The tail of a service's open chain.
struct ChainEnd {
    /// Index into the list of chains.
    position: usize,
    /// The revision that the chain's last delta produces.
    revision: u64,
}

impl Chain {
    fn new(first: WatchResponse) -> Self {
        Self {
            first,
            later_deltas: Vec::new(),
        }
    }

    /// Merges the later deltas into the first response.
    fn into_response(mut self) -> WatchResponse {
        if let Some(Kind::Delta(delta)) = &mut self.first.kind
            && !self.later_deltas.is_empty()
        {
            merge(delta, self.later_deltas);
        }
        self.first
    }
}

enum InstanceChange {
    Removed,
    Upsert(Instance),
    Status(i32),
}

fn merge(merged: &mut ViewDelta, later_deltas: Vec<ViewDelta>) {
    let mut instances = BTreeMap::new();
    move_instances(merged, &mut instances);

    for mut delta in later_deltas {
        move_instances(&mut delta, &mut instances);

        let ViewDelta {
            service: _,
            from_revision: _,
            revision,
            digest,
            weights,
            policy,
            route_revision,
            groups,
            removed_groups,
            instances: _,
            statuses: _,
            removed_instances: _,
            address_reuse_revision,
            ack_after_ms,
            rules,
            bucket_order,
            canary,
        } = delta;

        merged.revision = revision;
        merged.digest = digest;
        if !weights.is_empty() {
            merged.weights = weights;
            merged.bucket_order = bucket_order;
        }
        merged.rules = rules.or(merged.rules.take());
        merged.policy = policy.or(merged.policy);
        merged.canary = canary.or(merged.canary.take());
        merged.route_revision = route_revision.max(merged.route_revision);
        merged.address_reuse_revision = address_reuse_revision.max(merged.address_reuse_revision);
        merged.ack_after_ms = ack_after_ms.min(merged.ack_after_ms);

        // Within one delta, group removals are applied before group updates. An earlier update
        // would therefore bring a removed group back, so discard such updates.
        merged
            .groups
            .retain(|group| !removed_groups.contains(&group.name));
        merged.groups.extend(groups);
        merged.removed_groups.extend(removed_groups);
    }

    for (id, change) in instances {
        match change {
            InstanceChange::Removed => merged.removed_instances.push(id),
            InstanceChange::Upsert(instance) => merged.instances.push(instance),
            InstanceChange::Status(status) => {
                merged.statuses.push(InstanceStatusChange { id, status });
            }
        }
    }
}

/// Drains a delta's instance changes into `changes`, which is keyed by instance ID.
fn move_instances(delta: &mut ViewDelta, changes: &mut BTreeMap<String, InstanceChange>) {
    for id in take(&mut delta.removed_instances) {
        changes.insert(id, InstanceChange::Removed);
    }
    for instance in take(&mut delta.instances) {
        changes.insert(instance.id.clone(), InstanceChange::Upsert(instance));
    }
    for InstanceStatusChange { id, status } in take(&mut delta.statuses) {
        match changes.get_mut(&id) {
            Some(InstanceChange::Upsert(instance)) => instance.status = status,
            _ => {
                changes.insert(id, InstanceChange::Status(status));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_delta_keeps_the_shortest_ack_delay() {
        let delta = |ack_after_ms| ViewDelta {
            ack_after_ms,
            ..ViewDelta::default()
        };
        let mut merged = delta(5_000);
        merge(&mut merged, vec![delta(0), delta(3_000)]);
        assert_eq!(merged.ack_after_ms, 0);
    }
}
