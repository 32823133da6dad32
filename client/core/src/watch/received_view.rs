//! Decodes views and applies deltas to them.
//!
//! Each delta includes a digest of the resulting view, which verifies that the client and the
//! registry agree. See `ViewDelta` in `view.proto`.

use std::collections::BTreeMap;
use std::sync::Arc;

use trimtab_proto::{digest, v1 as wire};

use crate::error::Error;
use crate::view::{Instance, View};
use crate::watch::convert::{instance_from_wire, instance_to_wire, view_from_wire};

/// A view, plus the state needed to apply the next delta.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceivedView {
    view: Arc<View>,
    /// The view's wire message, with its instances removed.
    head: Arc<wire::View>,
    /// The digest of the full wire message, including its instances.
    digest: u64,
}

/// Maps each instance ID to the instance's group name and the instance.
type Instances = BTreeMap<Arc<str>, (Arc<str>, Instance)>;

impl ReceivedView {
    /// Decodes a full view.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if the checksum doesn't match, or the payload isn't a view of
    /// the stated service and revision.
    pub fn decode(update: &wire::ViewUpdate) -> Result<Self, Error> {
        let mut head = trimtab_proto::view::decode(update)
            .map_err(|error| Error::Malformed(error.to_string()))?;
        let digest = digest::view(&head);

        let instances = std::mem::take(&mut head.instances)
            .into_iter()
            .map(|mut instance| {
                let group = std::mem::take(&mut instance.group);
                (group.into(), instance_from_wire(instance))
            });
        Ok(Self {
            view: Arc::new(view_from_wire(&head, instances)),
            head: Arc::new(head),
            digest,
        })
    }

    /// Returns the view that results from applying `delta`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if the delta is corrupt or is based on a different view.
    pub fn apply(&self, delta: &wire::ViewDelta) -> Result<Self, Error> {
        let malformed =
            |reason: String| Error::Malformed(format!("delta for {}: {reason}", delta.service));

        let revision = self.revision();
        if delta.from_revision != revision || delta.revision <= revision {
            return Err(malformed(format!(
                "cannot apply a change from revision {} to {} to a view at revision {revision}",
                delta.from_revision, delta.revision
            )));
        }

        let mut head = wire::View::clone(&self.head);
        apply_head_delta(&mut head, delta);
        let (instances, digest_change) = apply_instance_delta(&self.view, delta)?;

        let digest = self
            .digest
            .wrapping_sub(digest::head(&self.head))
            .wrapping_add(digest::head(&head))
            .wrapping_add(digest_change);
        if digest != delta.digest {
            return Err(malformed(format!(
                "digest mismatch at revision {}",
                delta.revision
            )));
        }

        Ok(Self {
            view: Arc::new(view_from_wire(&head, instances.into_values())),
            head: Arc::new(head),
            digest,
        })
    }

    /// Encodes the full view for the disk cache.
    pub fn encode(&self) -> wire::ViewUpdate {
        let mut full_view = wire::View::clone(&self.head);
        for group in &self.view.groups {
            let instances = group
                .instances
                .iter()
                .map(|instance| instance_to_wire(instance, &group.name));
            full_view.instances.extend(instances);
        }

        full_view.instances.sort_by(|a, b| a.id.cmp(&b.id));
        trimtab_proto::view::encode(full_view)
    }

    /// Returns the decoded view.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns the view's revision.
    pub fn revision(&self) -> u64 {
        self.view.revision
    }

    /// Returns the view's digest, as defined by the protocol.
    pub fn digest(&self) -> u64 {
        self.digest
    }
}

fn apply_head_delta(head: &mut wire::View, delta: &wire::ViewDelta) {
    head.revision = delta.revision;

    let route = head.route.get_or_insert_default();
    if !delta.weights.is_empty() {
        route.weights.clone_from(&delta.weights);
        route.bucket_order.clone_from(&delta.bucket_order);
    }
    if let Some(rule_list) = &delta.rules {
        route.rules.clone_from(&rule_list.rules);
    }
    if let Some(policy) = &delta.policy {
        route.policy = Some(*policy);
    }

    if let Some(canary) = &delta.canary {
        head.canary.clone_from(canary);
    }
    if delta.route_revision > 0 {
        head.route_revision = delta.route_revision;
    }
    if delta.address_reuse_revision > 0 {
        head.address_reuse_revision = delta.address_reuse_revision;
    }

    if delta.groups.is_empty() && delta.removed_groups.is_empty() {
        return;
    }

    let old_groups = std::mem::take(&mut head.groups).into_iter();
    let mut groups: BTreeMap<String, wire::Group> = old_groups
        .map(|group| (group.name.clone(), group))
        .collect();
    for name in &delta.removed_groups {
        groups.remove(name);
    }
    for group in &delta.groups {
        groups.insert(group.name.clone(), group.clone());
    }

    head.groups = groups.into_values().collect();
}

/// Applies a delta's instance changes, returning the new instances and the amount to add to the
/// digest.
fn apply_instance_delta(view: &View, delta: &wire::ViewDelta) -> Result<(Instances, u64), Error> {
    let entries = view.groups.iter().flat_map(|group| {
        let instances = group.instances.iter().cloned();
        instances.map(|instance| {
            (
                Arc::clone(&instance.id),
                (Arc::clone(&group.name), instance),
            )
        })
    });
    let mut instances: Instances = entries.collect();

    let mut digest_change: u64 = 0;
    let mut remove = |instances: &mut Instances, id: &str| {
        let (group, instance) = instances.remove(id)?;
        let removed = instance_to_wire(&instance, &group);
        digest_change = digest_change.wrapping_sub(digest::instance(&removed));
        Some(removed)
    };
    for id in &delta.removed_instances {
        remove(&mut instances, id);
    }

    let mut changed = delta.instances.clone();
    for change in &delta.statuses {
        let Some(instance) = remove(&mut instances, &change.id) else {
            return Err(Error::Malformed(format!(
                "delta: status change for unknown instance {:?}",
                change.id
            )));
        };
        changed.push(wire::Instance {
            status: change.status,
            ..instance
        });
    }

    for instance in &changed {
        remove(&mut instances, &instance.id);
    }
    for instance in changed {
        digest_change = digest_change.wrapping_add(digest::instance(&instance));
        let group = instance.group.as_str().into();
        let instance = instance_from_wire(instance);
        instances.insert(Arc::clone(&instance.id), (group, instance));
    }

    Ok((instances, digest_change))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::InstanceStatus;
    use prost::Message;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use wire::InstanceStatus as Status;

    fn instance(id: &str, group: &str) -> wire::Instance {
        wire::Instance {
            id: id.to_owned(),
            group: group.to_owned(),
            address: format!("127.0.0.1:{}", 1_000 + id.len()),
            capacity: 100,
            status: Status::Ready.into(),
            ..wire::Instance::default()
        }
    }

    fn weight(group: &str, basis_points: u32) -> wire::GroupWeight {
        wire::GroupWeight {
            group: group.to_owned(),
            basis_points,
        }
    }

    fn group(name: &str, state: wire::GroupState) -> wire::Group {
        wire::Group {
            name: name.to_owned(),
            state: state.into(),
        }
    }

    fn sample() -> wire::View {
        wire::View {
            service: "catalog".to_owned(),
            revision: 9,
            route: Some(wire::Route {
                weights: vec![weight("v1", 10_000)],
                policy: Some(wire::RoutePolicy::default()),
                ..wire::Route::default()
            }),
            route_revision: 3,
            groups: vec![
                group("v1", wire::GroupState::Active),
                group("v2", wire::GroupState::Dark),
            ],
            instances: vec![
                instance("a", "v1"),
                instance("bb", "v2"),
                instance("ccc", "v1"),
            ],
            ..wire::View::default()
        }
    }

    fn update(view: &wire::View) -> wire::ViewUpdate {
        trimtab_proto::view::encode(view.clone())
    }

    fn received(view: &wire::View) -> ReceivedView {
        ReceivedView::decode(&update(view)).unwrap()
    }

    /// Returns a delta to revision 12 and the resulting view.
    ///
    /// The delta shifts half the traffic to v2, adds one instance, removes one and marks one
    /// suspect.
    fn step() -> (wire::ViewDelta, wire::View) {
        let mut after = sample();
        after.revision = 12;
        after.route_revision = 12;
        let weights = vec![weight("v1", 5_000), weight("v2", 5_000)];
        after.route.as_mut().unwrap().weights.clone_from(&weights);
        after.groups[1] = group("v2", wire::GroupState::Active);
        after.instances.remove(0);
        after.instances.insert(1, instance("bbb", "v2"));
        after.instances[2].status = Status::Suspect.into();
        let delta = wire::ViewDelta {
            service: "catalog".to_owned(),
            from_revision: 9,
            revision: 12,
            digest: digest::view(&after),
            weights,
            route_revision: 12,
            groups: vec![group("v2", wire::GroupState::Active)],
            instances: vec![instance("bbb", "v2")],
            statuses: vec![wire::InstanceStatusChange {
                id: "ccc".to_owned(),
                status: Status::Suspect.into(),
            }],
            removed_instances: vec!["a".to_owned()],
            ..wire::ViewDelta::default()
        };
        (delta, after)
    }

    #[test]
    fn corrupt_view_is_rejected() {
        let mut corrupted = update(&sample());
        corrupted.checksum ^= 1;
        assert!(ReceivedView::decode(&corrupted).is_err());
        let mut other = update(&sample());
        other.revision = 10;
        assert!(ReceivedView::decode(&other).is_err());
    }

    #[test]
    fn delta_leads_to_the_view_that_would_have_been_sent() {
        let (delta, after) = step();
        let next = received(&sample()).apply(&delta).unwrap();
        assert_eq!(next, received(&after));
        let suspect = &next.view().groups[0].instances[0];
        assert_eq!(suspect.status, InstanceStatus::Suspect);
        assert_eq!(next.encode().view, after.encode_to_vec());
    }

    /// Encodes a message with a field from a later release: number 1000, set to 1.
    fn with_new_field(message: &impl Message) -> Vec<u8> {
        [&message.encode_to_vec()[..], b"\xc0\x3e\x01"].concat()
    }

    /// Like [`with_new_field`], but also appends `instances` as field `number`, each with the extra
    /// field.
    fn with_new_instances(
        message: &impl Message,
        number: u32,
        instances: &[wire::Instance],
    ) -> Vec<u8> {
        let mut bytes = with_new_field(message);
        for instance in instances {
            prost::encoding::bytes::encode(number, &with_new_field(instance), &mut bytes);
        }
        bytes
    }

    #[test]
    fn view_and_delta_with_new_fields_apply_without_a_resync() {
        let mut view = sample();
        let instances = std::mem::take(&mut view.instances);
        let bytes = with_new_instances(&view, 6, &instances);
        let newer = wire::ViewUpdate {
            checksum: trimtab_proto::checksum(&bytes),
            view: bytes.into(),
            ..update(&view)
        };

        let (mut delta, after) = step();
        let instances = std::mem::take(&mut delta.instances);
        let bytes = with_new_instances(&delta, 11, &instances);
        let delta = wire::ViewDelta::decode(&bytes[..]).unwrap();

        let next = ReceivedView::decode(&newer).unwrap().apply(&delta).unwrap();
        assert_eq!(next, received(&after));
    }

    #[test]
    fn delta_for_another_view_is_rejected() {
        let (delta, after) = step();
        assert!(received(&after).apply(&delta).is_err());
        let mut other = sample();
        other.instances[2].zone = "z".to_owned();
        assert!(received(&other).apply(&delta).is_err());
        let older = wire::ViewDelta {
            revision: 9,
            ..delta
        };
        assert!(received(&sample()).apply(&older).is_err());
    }

    #[test]
    fn corrupt_delta_is_rejected_unless_it_has_the_same_effect() {
        let view = received(&sample());
        let (delta, after) = step();
        let encoded = delta.encode_to_vec();
        let expected = received(&after);
        let mut rng = StdRng::seed_from_u64(7);
        for _ in 0..20_000 {
            let mut bytes = encoded.clone();
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..bytes.len());
                match rng.random_range(0..3) {
                    0 => bytes[at] ^= 1 << rng.random_range(0..8),
                    1 => drop(bytes.remove(at)),
                    _ => bytes.insert(at, rng.random()),
                }
            }
            let Ok(corrupted) = wire::ViewDelta::decode(&bytes[..]) else {
                continue;
            };
            if let Ok(next) = view.apply(&corrupted) {
                assert_eq!(next.view(), expected.view());
            }
        }
    }
}
