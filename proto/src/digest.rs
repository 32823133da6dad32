//! View digests, which callers use to verify deltas. See `ViewDelta` in `view.proto` for the
//! specification.
//!
//! A digest is a sum of hashes: one per instance, plus one for the rest of the view. To update a
//! digest when an instance changes, subtract the instance's old hash and add its new hash.
//!
//! The set of hashed fields is frozen, because older clients can't hash fields they don't know. If
//! a field were added, those clients would reject deltas and fetch the full view after every
//! change.

#![allow(
    clippy::needless_update,
    reason = "fields added in later releases must keep their defaults, which aren't encoded"
)]

use prost::Message;
use prost::encoding::{btree_map, int32, string, uint32};

use crate::checksum;
use crate::v1::named_value::Value;
use crate::v1::rule::Condition;
use crate::v1::{
    Group, GroupWeight, Instance, NamedValue, OutlierPolicy, Route, RoutePolicy, Rule, View,
};

/// Returns the digest of a view, excluding its instances.
pub fn head(view: &View) -> u64 {
    let groups = view.groups.iter().map(|group| Group {
        name: group.name.clone(),
        state: group.state,
        ..Group::default()
    });
    let head = View {
        service: view.service.clone(),
        revision: view.revision,
        route: view.route.as_ref().map(frozen_route),
        route_revision: view.route_revision,
        groups: groups.collect(),
        address_reuse_revision: view.address_reuse_revision,
        canary: view.canary.clone(),
        ..View::default()
    };
    checksum(&head.encode_to_vec())
}

/// Returns the digest of an instance.
pub fn instance(instance: &Instance) -> u64 {
    // A view can have thousands of instances, so encode their fields directly instead of copying.
    let mut bytes = Vec::with_capacity(instance.encoded_len());
    let encode_text = |number: u32, text: &String, bytes: &mut Vec<u8>| {
        if !text.is_empty() {
            string::encode(number, text, bytes);
        }
    };

    encode_text(1, &instance.id, &mut bytes);
    encode_text(2, &instance.group, &mut bytes);
    encode_text(3, &instance.address, &mut bytes);
    encode_text(4, &instance.zone, &mut bytes);
    if instance.capacity != 0 {
        uint32::encode(5, &instance.capacity, &mut bytes);
    }
    btree_map::encode(
        string::encode,
        string::encoded_len,
        string::encode,
        string::encoded_len,
        6,
        &instance.metadata,
        &mut bytes,
    );
    if instance.status != 0 {
        int32::encode(7, &instance.status, &mut bytes);
    }
    encode_text(8, &instance.tls_identity, &mut bytes);

    checksum(&bytes)
}

/// Returns the digest of a complete view, in the form returned by [`crate::view::decode`].
pub fn view(view: &View) -> u64 {
    view.instances
        .iter()
        .fold(head(view), |sum, listed| sum.wrapping_add(instance(listed)))
}

fn frozen_route(route: &Route) -> Route {
    let weights = route.weights.iter().map(|weight| GroupWeight {
        group: weight.group.clone(),
        basis_points: weight.basis_points,
        ..GroupWeight::default()
    });
    Route {
        weights: weights.collect(),
        policy: route.policy.as_ref().map(frozen_policy),
        rules: route.rules.iter().map(frozen_rule).collect(),
        bucket_order: route.bucket_order.clone(),
        ..Route::default()
    }
}

fn frozen_policy(policy: &RoutePolicy) -> RoutePolicy {
    RoutePolicy {
        fallback: policy.fallback,
        balancing: policy.balancing,
        prefer_zone: policy.prefer_zone,
        subset_size: policy.subset_size,
        slow_start: policy.slow_start,
        outliers: policy.outliers.map(|outliers| OutlierPolicy {
            disabled: outliers.disabled,
            consecutive_failures: outliers.consecutive_failures,
            max_ejected_percent: outliers.max_ejected_percent,
            base_ejection: outliers.base_ejection,
            ..OutlierPolicy::default()
        }),
        ..RoutePolicy::default()
    }
}

fn frozen_rule(rule: &Rule) -> Rule {
    let condition = match &rule.condition {
        Some(Condition::Header(header)) => Some(Condition::Header(frozen_named_value(header))),
        Some(Condition::Cookie(cookie)) => Some(Condition::Cookie(frozen_named_value(cookie))),
        Some(Condition::PathPrefix(_)) => rule.condition.clone(),
        _ => None,
    };
    Rule {
        condition,
        group: rule.group.clone(),
        fallback: rule.fallback,
        ..Rule::default()
    }
}

fn frozen_named_value(named: &NamedValue) -> NamedValue {
    let value = match &named.value {
        Some(Value::Exact(_) | Value::Prefix(_) | Value::Present(_)) => named.value.clone(),
        _ => None,
    };
    NamedValue {
        name: named.name.clone(),
        value,
        ..NamedValue::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> View {
        let named = |id: &str| Instance {
            id: id.to_owned(),
            ..Instance::default()
        };
        View {
            service: "catalog".to_owned(),
            revision: 9,
            groups: vec![Group::default()],
            instances: vec![named("a"), named("b")],
            ..View::default()
        }
    }

    #[test]
    fn digest_depends_on_content_but_not_instance_order() {
        let whole = view(&sample());
        let mut other = sample();
        other.instances.reverse();
        assert_eq!(view(&other), whole);
        other.instances[0].zone = "z".to_owned();
        assert_ne!(view(&other), whole);
        let mut other = sample();
        other.revision = 10;
        assert_ne!(view(&other), whole);
    }

    #[test]
    fn every_original_field_is_hashed_and_later_fields_are_not() {
        // `later` is appended to every message, at every depth.
        let encode = |later: &[u8]| {
            let message = |parts: &[&[u8]]| [&parts.concat()[..], later].concat();
            let nested = |number: u32, parts: &[&[u8]]| {
                let mut field = Vec::new();
                prost::encoding::bytes::encode(number, &message(parts), &mut field);
                field
            };

            let outliers = nested(6, &[b"\x08\x01\x10\x01\x18\x01\x22\x00"]);
            let policy = nested(2, &[b"\x08\x01\x10\x01\x18\x01\x20\x01\x2a\x00", &outliers]);
            let header = nested(1, &[b"\x0a\x01h\x12\x01v"]);
            let rule = nested(4, &[&header, b"\x22\x01g\x28\x01"]);
            let weight = nested(1, &[b"\x0a\x01g\x10\x01"]);
            let route = nested(3, &[&weight, &policy, &rule, b"\x2a\x01g"]);
            let group = nested(5, &[b"\x0a\x01g\x10\x02"]);
            (
                message(&[
                    b"\x0a\x01s\x10\x09",
                    &route,
                    b"\x20\x03",
                    &group,
                    b"\x38\x01\x4a\x01g",
                ]),
                message(&[
                    b"\x0a\x01i\x12\x01g\x1a\x01h\x22\x01z\x28\x01",
                    b"\x32\x06\x0a\x01k\x12\x01v\x38\x02\x42\x01t",
                ]),
            )
        };
        let (old_head, old_instance) = encode(b"");
        let (new_head, new_instance) = encode(b"\xc0\x3e\x01");

        let decoded = View::decode(&new_head[..]).unwrap();
        assert_eq!(head(&decoded), checksum(&old_head));
        let decoded = Instance::decode(&new_instance[..]).unwrap();
        assert_eq!(instance(&decoded), checksum(&old_instance));
    }

    #[test]
    fn digest_matches_specification() {
        let head = b"\x0a\x07catalog\x10\x09\x2a\x00";
        let (a, b) = (b"\x0a\x01a", b"\x0a\x01b");
        let parts = [&head[..], &a[..], &b[..]];
        let sum = parts
            .iter()
            .fold(0, |sum: u64, part| sum.wrapping_add(checksum(part)));
        assert_eq!(view(&sample()), sum);
    }
}
