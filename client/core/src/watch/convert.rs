//! Conversions to and from the wire format for views and policies.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::v1 as wire;

use crate::policy::{
    BASE_EJECTION_MAX, Balancing, CONSECUTIVE_FAILURES_MAX, FallbackPolicy, OutlierPolicy, Policy,
    SLOW_START_MAX, SUBSET_SIZE_MAX,
};
use crate::rules::Rules;
use crate::view::{Group, GroupState, Instance, InstanceStatus, View};

/// The maximum weight and capacity in the protocol. Larger values are clamped, so that sums do not
/// overflow.
const WEIGHT_MAX: u32 = 10_000;

/// Builds a view from a message and `(group, instance)` pairs, which must be sorted by instance ID.
pub(super) fn view_from_wire(
    message: &wire::View,
    instances: impl Iterator<Item = (Arc<str>, Instance)>,
) -> View {
    let mut groups = BTreeMap::new();
    for (group, instance) in instances {
        get_or_insert_group(&mut groups, group)
            .instances
            .push(instance);
    }
    for group in &message.groups {
        let name = group.name.as_str().into();
        get_or_insert_group(&mut groups, name).state = state_from_wire(group.state());
    }

    for rule in &message.route().rules {
        get_or_insert_group(&mut groups, rule.group.as_str().into());
    }
    let route = message.route.as_ref();
    for weight in route.iter().flat_map(|route| &route.weights) {
        let name = weight.group.as_str().into();
        get_or_insert_group(&mut groups, name).weight = weight.basis_points.min(WEIGHT_MAX);
    }

    let order = message.route().bucket_order.iter();
    View {
        rules: Rules::from_wire(&message.route().rules),
        bucket_order: order.map(|group| group.as_str().into()).collect(),
        revision: message.revision,
        groups: groups.into_values().collect(),
        policy: Policy::from(&route.and_then(|route| route.policy).unwrap_or_default()),
        address_reuse_revision: message.address_reuse_revision,
        canary: (!message.canary.is_empty()).then(|| message.canary.as_str().into()),
    }
}

fn get_or_insert_group(groups: &mut BTreeMap<Arc<str>, Group>, name: Arc<str>) -> &mut Group {
    groups.entry(Arc::clone(&name)).or_insert_with(|| Group {
        name,
        state: GroupState::Dark,
        weight: 0,
        instances: Vec::new(),
    })
}

/// Missing fields get their defaults. Values out of range are clamped.
impl From<&wire::RoutePolicy> for Policy {
    fn from(policy: &wire::RoutePolicy) -> Self {
        Policy {
            fallback: match policy.fallback() {
                wire::FallbackPolicy::None => FallbackPolicy::None,
                wire::FallbackPolicy::Standby => FallbackPolicy::Standby,
                wire::FallbackPolicy::Dark | wire::FallbackPolicy::Unspecified => {
                    FallbackPolicy::Dark
                }
            },
            balancing: match policy.balancing() {
                wire::Balancing::RoundRobin => Balancing::RoundRobin,
                wire::Balancing::ConsistentHash => Balancing::ConsistentHash,
                wire::Balancing::LeastLoaded | wire::Balancing::Unspecified => {
                    Balancing::LeastLoaded
                }
            },
            prefer_zone: policy.prefer_zone,
            subset_size: NonZeroU32::new(policy.subset_size.min(SUBSET_SIZE_MAX)),
            slow_start: duration_from_wire(policy.slow_start).min(SLOW_START_MAX),
            outliers: outliers_from_wire(&policy.outliers.unwrap_or_default()),
        }
    }
}

fn outliers_from_wire(outliers: &wire::OutlierPolicy) -> OutlierPolicy {
    let default = OutlierPolicy::default();
    let consecutive_failures = match outliers.consecutive_failures {
        0 => default.consecutive_failures,
        failures => failures.min(CONSECUTIVE_FAILURES_MAX),
    };
    let max_ejected_percent = match outliers.max_ejected_percent {
        0 => default.max_ejected_percent,
        percent => percent.min(100),
    };
    let base_ejection = match duration_from_wire(outliers.base_ejection) {
        Duration::ZERO => default.base_ejection,
        span => span.min(BASE_EJECTION_MAX),
    };

    OutlierPolicy {
        enabled: !outliers.disabled,
        consecutive_failures,
        max_ejected_percent,
        base_ejection,
    }
}

/// Converts a duration, treating a missing or negative one as zero.
fn duration_from_wire(duration: Option<prost_types::Duration>) -> Duration {
    duration
        .and_then(|duration| trimtab_proto::duration::parse(&duration))
        .unwrap_or_default()
}

/// Durations too large for protobuf saturate at the maximum, which the registry rejects.
impl From<&Policy> for wire::RoutePolicy {
    fn from(policy: &Policy) -> Self {
        let duration = |duration: Duration| {
            prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration {
                seconds: i64::MAX,
                nanos: 0,
            })
        };

        let outliers = &policy.outliers;
        wire::RoutePolicy {
            fallback: match policy.fallback {
                FallbackPolicy::None => wire::FallbackPolicy::None,
                FallbackPolicy::Standby => wire::FallbackPolicy::Standby,
                FallbackPolicy::Dark => wire::FallbackPolicy::Dark,
            }
            .into(),
            balancing: match policy.balancing {
                Balancing::LeastLoaded => wire::Balancing::LeastLoaded,
                Balancing::RoundRobin => wire::Balancing::RoundRobin,
                Balancing::ConsistentHash => wire::Balancing::ConsistentHash,
            }
            .into(),
            prefer_zone: policy.prefer_zone,
            subset_size: policy.subset_size.map_or(0, NonZeroU32::get),
            slow_start: Some(duration(policy.slow_start)),
            outliers: Some(wire::OutlierPolicy {
                disabled: !outliers.enabled,
                consecutive_failures: outliers.consecutive_failures,
                max_ejected_percent: outliers.max_ejected_percent,
                base_ejection: Some(duration(outliers.base_ejection)),
            }),
        }
    }
}

fn state_from_wire(state: wire::GroupState) -> GroupState {
    match state {
        wire::GroupState::Active => GroupState::Active,
        wire::GroupState::Withdrawn => GroupState::Withdrawn,
        wire::GroupState::Standby => GroupState::Standby,
        wire::GroupState::RolledBack | wire::GroupState::TornDown => GroupState::RolledBack,
        wire::GroupState::Remote => GroupState::Remote,
        wire::GroupState::Retiring => GroupState::Retiring,
        // Treat unrecognized states from a newer registry as dark.
        wire::GroupState::Dark | wire::GroupState::Unspecified => GroupState::Dark,
    }
}

pub(super) fn instance_from_wire(instance: wire::Instance) -> Instance {
    let status = match instance.status() {
        wire::InstanceStatus::Ready => InstanceStatus::Ready,
        wire::InstanceStatus::Suspect => InstanceStatus::Suspect,
        wire::InstanceStatus::Draining => InstanceStatus::Draining,
        // A newer registry may send a status that we don't recognize. Treat the instance as
        // starting, so that it gets no traffic.
        wire::InstanceStatus::Starting | wire::InstanceStatus::Unspecified => {
            InstanceStatus::Starting
        }
    };

    Instance {
        id: instance.id.into(),
        address: instance.address.into(),
        zone: instance.zone.into(),
        capacity: instance.capacity.clamp(1, WEIGHT_MAX),
        metadata: Arc::new(instance.metadata),
        status,
        tls_identity: Some(instance.tls_identity)
            .filter(|identity| !identity.is_empty())
            .map(Into::into),
    }
}

/// Returns the instance as the registry sent it.
pub(super) fn instance_to_wire(instance: &Instance, group: &str) -> wire::Instance {
    let status = match instance.status {
        InstanceStatus::Starting => wire::InstanceStatus::Starting,
        InstanceStatus::Ready => wire::InstanceStatus::Ready,
        // `Retained` is assigned locally, so it never appears in a received view.
        InstanceStatus::Suspect | InstanceStatus::Retained => wire::InstanceStatus::Suspect,
        InstanceStatus::Draining => wire::InstanceStatus::Draining,
    };

    wire::Instance {
        id: (*instance.id).to_owned(),
        group: group.to_owned(),
        address: (*instance.address).to_owned(),
        zone: (*instance.zone).to_owned(),
        capacity: instance.capacity,
        metadata: BTreeMap::clone(&instance.metadata),
        status: status.into(),
        tls_identity: instance.tls_identity.as_deref().unwrap_or("").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_with_unknown_status_receives_no_traffic() {
        let instance = instance_from_wire(wire::Instance {
            status: 77,
            ..wire::Instance::default()
        });
        assert!(!instance.status.accepts_requests());
    }

    #[test]
    fn view_without_a_policy_has_the_documented_defaults() {
        let view = view_from_wire(&wire::View::default(), std::iter::empty());
        assert_eq!(view.policy, Policy::default());
        assert_eq!(view.policy.fallback, FallbackPolicy::Dark);
        let outliers = view.policy.outliers;
        assert!(outliers.enabled);
        assert_eq!(outliers.consecutive_failures, 5);
        assert_eq!(outliers.max_ejected_percent, 10);
        assert_eq!(outliers.base_ejection, Duration::from_secs(30));
    }

    #[test]
    fn policy_survives_the_conversion() {
        let policy = Policy {
            fallback: FallbackPolicy::None,
            balancing: Balancing::ConsistentHash,
            prefer_zone: true,
            subset_size: NonZeroU32::new(7),
            slow_start: Duration::from_millis(2_500),
            outliers: OutlierPolicy {
                enabled: false,
                consecutive_failures: 3,
                max_ejected_percent: 50,
                base_ejection: Duration::from_secs(10),
            },
        };
        assert_eq!(Policy::from(&wire::RoutePolicy::from(&policy)), policy);
        let default = Policy::default();
        assert_eq!(Policy::from(&wire::RoutePolicy::from(&default)), default);
    }

    #[test]
    fn values_out_of_range_are_clamped() {
        let endless = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let policy = Policy::from(&wire::RoutePolicy {
            balancing: 99,
            subset_size: u32::MAX,
            slow_start: endless(i64::MAX),
            outliers: Some(wire::OutlierPolicy {
                disabled: false,
                consecutive_failures: u32::MAX,
                max_ejected_percent: u32::MAX,
                base_ejection: endless(i64::MAX),
            }),
            ..Default::default()
        });
        assert_eq!(policy.balancing, Balancing::LeastLoaded);
        assert_eq!(policy.subset_size, NonZeroU32::new(SUBSET_SIZE_MAX));
        assert_eq!(policy.slow_start, SLOW_START_MAX);
        let outliers = policy.outliers;
        assert_eq!(outliers.consecutive_failures, CONSECUTIVE_FAILURES_MAX);
        assert_eq!(outliers.max_ejected_percent, 100);
        assert_eq!(outliers.base_ejection, BASE_EJECTION_MAX);
        let negative = Policy::from(&wire::RoutePolicy {
            slow_start: endless(-1),
            ..Default::default()
        });
        assert_eq!(negative.slow_start, Duration::ZERO);
    }
}
