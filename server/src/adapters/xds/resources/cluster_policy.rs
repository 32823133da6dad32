//! Cluster-level policy: load balancing and outlier detection.
//!
//! A client must never eject an entire group for returning errors. The group's traffic would move
//! to its fallback endpoints, hiding a bad release from canary analysis. xDS can't express that
//! rule directly, so three limits enforce it:
//!
//! - A single-instance cluster only ejects on connection failures.
//! - The ejection percentage is capped at [`EJECTED_PERCENT_MAX`].
//! - The number of fallback endpoints is capped, because Envoy and grpc-js include them when
//!   applying the percentage.

use std::time::Duration;

use prost::Message;
use trimtab_proto::xds::v1::{
    Cluster, LbPolicy, LoadBalancingPolicy, OutlierDetection, PolicyChoice, PolicyExtension,
    RingHashLbConfig, WrrLocality,
};
use trimtab_registry::policy::{Balancing, OutlierPolicy, RoutePolicy};

use crate::adapters::xds::user_agent::{EJECTED_PERCENT_MAX, Feature, UserAgent};

/// How often clients check for expired ejections. gRPC clients also measure error rates over this
/// interval.
const DETECTION_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum ejection time, unless the base ejection time is longer. Matches the client crate.
const EJECTION_MAX: Duration = Duration::from_secs(300);

/// Base ejection time after 5 connection failures, used when outlier detection is otherwise
/// disabled.
const UNREACHABLE_EJECTION: Duration = Duration::from_secs(1);
const UNREACHABLE_EJECTION_MAX: Duration = Duration::from_secs(10);

/// gRPC clients eject an instance if its error rate in one detection interval exceeds this
/// percentage.
///
/// They use an error rate because they can't track consecutive failures. The threshold is high
/// because the rate includes errors that are the caller's fault.
const FAILURE_PERCENT_THRESHOLD: u32 = 99;

/// Maximum hash ring size. Envoy's default lets the ring grow to 8 million entries when weights
/// vary widely.
const RING_SIZE_MAX: u64 = 65_536;

const POLICY_TYPE_PREFIX: &str = "type.googleapis.com/envoy.extensions.load_balancing_policies";

/// The subset of a service's policy that is encoded in a cluster resource.
///
/// This must change rarely, and never as a result of a traffic shift. When a cluster changes, Envoy
/// replaces it and stops reporting the old cluster's in-flight requests.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ClusterPolicy {
    balancing: Balancing,
    outliers: Option<OutlierPolicy>,
}

impl ClusterPolicy {
    /// Derives the policy for a cluster with the given number of instances, excluding fallbacks.
    pub fn new(policy: &RoutePolicy, instances: usize) -> ClusterPolicy {
        let RoutePolicy {
            fallback: _,
            balancing,
            prefer_zone: _,
            subset_size: _,
            slow_start: _,
            outliers,
        } = *policy;

        let ejects = instances > 1 && !outliers.disabled;
        ClusterPolicy {
            balancing,
            outliers: ejects.then_some(outliers),
        }
    }

    /// Returns the maximum number of fallback endpoints for a cluster.
    ///
    /// Some clients apply the ejection percentage to all endpoints, including fallbacks. With too
    /// many fallbacks, they could eject more than [`EJECTED_PERCENT_MAX`] of the cluster's own
    /// instances.
    pub fn fallbacks_max(self, instances: usize) -> usize {
        self.outliers.map_or(usize::MAX, |outliers| {
            instances * EJECTED_PERCENT_MAX as usize / max_ejection_percent(outliers) as usize
                - instances
        })
    }

    /// Returns a cluster with only the policy fields set. Uses round robin if the client doesn't
    /// support the configured algorithm.
    pub(super) fn fields(self, user_agent: UserAgent) -> Cluster {
        let ejects = user_agent.supports(Feature::OutlierDetection);
        let mut cluster = Cluster {
            outlier_detection: ejects.then(|| self.outlier_detection(user_agent)),
            ..Cluster::default()
        };

        match self.balancing {
            Balancing::LeastLoaded if user_agent.is_envoy() => {
                cluster.set_lb_policy(LbPolicy::LeastRequest);
            }
            Balancing::LeastLoaded if user_agent.supports(Feature::LeastRequest) => {
                cluster.load_balancing_policy = Some(least_request_within_localities());
            }
            Balancing::ConsistentHash if user_agent.supports(Feature::RingHash) => {
                cluster.set_lb_policy(LbPolicy::RingHash);
                cluster.ring_hash_lb_config = Some(RingHashLbConfig {
                    maximum_ring_size: Some(RING_SIZE_MAX),
                });
            }
            Balancing::LeastLoaded | Balancing::ConsistentHash | Balancing::RoundRobin => {}
        }

        cluster
    }

    fn outlier_detection(self, user_agent: UserAgent) -> OutlierDetection {
        // Start with a config that only ejects instances after connection failures, which has no
        // effect on gRPC clients. Turn off ejection by success rate: it compares instances with
        // each other, so one error could eject an instance whose peers have none.
        let unreachable = OutlierDetection {
            interval: DETECTION_INTERVAL.try_into().ok(),
            base_ejection_time: UNREACHABLE_EJECTION.try_into().ok(),
            max_ejection_time: UNREACHABLE_EJECTION_MAX.try_into().ok(),
            max_ejection_percent: Some(100),
            split_external_local_origin_errors: true,
            enforcing_consecutive_5xx: Some(0),
            enforcing_success_rate: Some(0),
            enforcing_local_origin_success_rate: Some(0),
            ..OutlierDetection::default()
        };
        let Some(outliers) = self.outliers else {
            return unreachable;
        };

        let OutlierPolicy {
            disabled: _,
            consecutive_failures,
            max_ejected_percent: _,
            base_ejection,
        } = outliers;
        let base_time = Duration::from_millis(base_ejection.as_millis());
        let failures = Some(consecutive_failures.get());
        let common = OutlierDetection {
            base_ejection_time: base_time.try_into().ok(),
            max_ejection_time: base_time.max(EJECTION_MAX).try_into().ok(),
            max_ejection_percent: Some(max_ejection_percent(outliers)),
            ..unreachable
        };

        if user_agent.is_envoy() {
            OutlierDetection {
                consecutive_5xx: failures,
                enforcing_consecutive_5xx: Some(100),
                consecutive_local_origin_failure: failures,
                always_eject_one_host: Some(true),
                ..common
            }
        } else {
            OutlierDetection {
                enforcing_failure_percentage: Some(100),
                failure_percentage_threshold: Some(FAILURE_PERCENT_THRESHOLD),
                failure_percentage_request_volume: failures,
                // Never eject the only instance that is receiving traffic.
                failure_percentage_minimum_hosts: Some(2),
                ..common
            }
        }
    }
}

fn max_ejection_percent(outliers: OutlierPolicy) -> u32 {
    outliers.max_ejected_percent.get().min(EJECTED_PERCENT_MAX)
}

/// Builds a policy that picks a locality by weight, then applies least-request within it.
///
/// Setting `lb_policy` instead would make grpc-go ignore locality weights, which encode capacity
/// and zone preference.
fn least_request_within_localities() -> LoadBalancingPolicy {
    let within = WrrLocality {
        endpoint_picking_policy: Some(balancer("least_request.v3.LeastRequest", Vec::new())),
    };
    balancer("wrr_locality.v3.WrrLocality", within.encode_to_vec())
}

fn balancer(name: &str, value: Vec<u8>) -> LoadBalancingPolicy {
    let extension = PolicyExtension {
        name: name.to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: format!("{POLICY_TYPE_PREFIX}.{name}"),
            value,
        }),
    };
    LoadBalancingPolicy {
        policies: vec![PolicyChoice {
            typed_extension_config: Some(extension),
        }],
    }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::policy::EjectedPercent;

    use super::*;

    #[test]
    fn unknown_client_always_gets_round_robin() {
        for balancing in [Balancing::LeastLoaded, Balancing::ConsistentHash] {
            let policy = RoutePolicy {
                balancing,
                ..RoutePolicy::default()
            };
            let fields = |policy: ClusterPolicy| policy.fields(UserAgent::from_kind("other 9.9"));
            let plain = fields(ClusterPolicy::default());
            assert_eq!(fields(ClusterPolicy::new(&policy, 3)), plain);
            assert_eq!((plain.lb_policy, plain.load_balancing_policy), (0, None));
        }
    }

    #[test]
    fn client_never_ejects_all_instances_of_a_group() {
        for (requested, instances) in
            (1..=100).flat_map(|requested| (2..50).map(move |count| (requested, count)))
        {
            let mut policy = RoutePolicy::default();
            policy.outliers.max_ejected_percent =
                EjectedPercent::new("", requested).expect("valid");
            let all = instances + ClusterPolicy::new(&policy, instances).fallbacks_max(instances);
            // gRPC clients round up, Envoy rounds down.
            let ejected = (all * max_ejection_percent(policy.outliers) as usize).div_ceil(100);
            assert!(ejected < instances, "{requested}% of {instances}");
        }
    }
}
