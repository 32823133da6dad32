//! Responses that have arrived and are not applied yet.
//!
//! To apply a delta takes a time that grows with the size of the view. A large service can change
//! faster than that. So the waiting deltas of a service become one.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;

use trimtab_proto::v1::watch_response::Kind;
use trimtab_proto::v1::{Instance, InstanceStatusChange, ViewDelta, WatchResponse};

/// Returns responses with the same effect as `responses`, with consecutive deltas of each service
/// merged.
pub fn merge_deltas(responses: Vec<WatchResponse>) -> Vec<WatchResponse> {
    // Each response, and the later deltas that continue it.
    let mut chains: Vec<(WatchResponse, Vec<ViewDelta>)> = Vec::new();
    // The chain that the next delta of each service can continue, and its last revision.
    let mut open: HashMap<String, (usize, u64)> = HashMap::new();

    for response in responses {
        let last = chains.last().map(|(last, _)| last.possibly_stale);
        let is_delta = matches!(response.kind, Some(Kind::Delta(_)));
        // Deltas do not pass other responses.
        if !is_delta || last != Some(response.possibly_stale) {
            open.clear();
        }

        let Some(Kind::Delta(delta)) = &response.kind else {
            chains.push((response, Vec::new()));
            continue;
        };
        match open.get_mut(&delta.service) {
            Some((chain, revision)) if *revision == delta.from_revision => {
                *revision = delta.revision;
                chains[*chain].1.push(delta.clone());
            }
            _ => {
                open.insert(delta.service.clone(), (chains.len(), delta.revision));
                chains.push((response, Vec::new()));
            }
        }
    }

    let merged = chains.into_iter().map(|(mut response, later)| {
        if let Some(Kind::Delta(first)) = &mut response.kind
            && !later.is_empty()
        {
            merge(first, later);
        }
        response
    });
    merged.collect()
}

enum InstanceChange {
    Removed,
    Whole(Instance),
    Status(i32),
}

fn merge(merged: &mut ViewDelta, later: Vec<ViewDelta>) {
    let mut instances = BTreeMap::new();
    move_instances(merged, &mut instances);

    for mut delta in later {
        move_instances(&mut delta, &mut instances);

        merged.revision = delta.revision;
        merged.digest = delta.digest;
        if !delta.weights.is_empty() {
            merged.weights = delta.weights;
            merged.bucket_order = delta.bucket_order;
        }
        merged.rules = delta.rules.or(merged.rules.take());
        merged.policy = delta.policy.or(merged.policy);
        merged.canary = delta.canary.or(merged.canary.take());
        merged.route_revision = delta.route_revision.max(merged.route_revision);
        merged.address_reuse_revision = delta
            .address_reuse_revision
            .max(merged.address_reuse_revision);

        // A delta first removes groups. Then it sets the others, in their order.
        merged
            .groups
            .retain(|group| !delta.removed_groups.contains(&group.name));
        merged.groups.extend(delta.groups);
        merged.removed_groups.extend(delta.removed_groups);
    }

    for (id, change) in instances {
        match change {
            InstanceChange::Removed => merged.removed_instances.push(id),
            InstanceChange::Whole(instance) => merged.instances.push(instance),
            InstanceChange::Status(status) => {
                merged.statuses.push(InstanceStatusChange { id, status });
            }
        }
    }
}

/// Moves the changes of instances from a delta to `changes`, by id.
fn move_instances(delta: &mut ViewDelta, changes: &mut BTreeMap<String, InstanceChange>) {
    for id in take(&mut delta.removed_instances) {
        changes.insert(id, InstanceChange::Removed);
    }
    for instance in take(&mut delta.instances) {
        changes.insert(instance.id.clone(), InstanceChange::Whole(instance));
    }
    for InstanceStatusChange { id, status } in take(&mut delta.statuses) {
        match changes.get_mut(&id) {
            Some(InstanceChange::Whole(instance)) => instance.status = status,
            _ => {
                changes.insert(id, InstanceChange::Status(status));
            }
        }
    }
}
