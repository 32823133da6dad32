//! The request body for a policy change, which is a policy with every field optional.

use serde::Deserialize;
use trimtab_proto::v1::{self, OutlierPolicy, RoutePolicy};

use crate::api::http::extract::millis;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Policy {
    fallback: Option<Fallback>,
    balancing: Option<Balancing>,
    prefer_zone: Option<bool>,
    subset_size: Option<u32>,
    slow_start_ms: Option<u64>,
    #[serde(default)]
    outliers: Outliers,
    pub(super) expected_route_revision: Option<u64>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fallback {
    None = v1::FallbackPolicy::None as isize,
    Standby = v1::FallbackPolicy::Standby as isize,
    Dark = v1::FallbackPolicy::Dark as isize,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Balancing {
    LeastLoaded = v1::Balancing::LeastLoaded as isize,
    RoundRobin = v1::Balancing::RoundRobin as isize,
    ConsistentHash = v1::Balancing::ConsistentHash as isize,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Outliers {
    enabled: Option<bool>,
    consecutive_failures: Option<u32>,
    max_ejected_percent: Option<u32>,
    base_ejection_ms: Option<u64>,
}

impl Policy {
    /// Returns `current` with this request's settings applied.
    pub(super) fn apply_to(&self, current: RoutePolicy) -> RoutePolicy {
        let new = &self.outliers;
        let old = current.outliers.unwrap_or_default();
        RoutePolicy {
            fallback: self
                .fallback
                .map_or(current.fallback, |fallback| fallback as i32),
            balancing: self
                .balancing
                .map_or(current.balancing, |balancing| balancing as i32),
            prefer_zone: self.prefer_zone.unwrap_or(current.prefer_zone),
            subset_size: self.subset_size.unwrap_or(current.subset_size),
            slow_start: millis(self.slow_start_ms).or(current.slow_start),
            outliers: Some(OutlierPolicy {
                disabled: new.enabled.map_or(old.disabled, |enabled| !enabled),
                consecutive_failures: new.consecutive_failures.unwrap_or(old.consecutive_failures),
                max_ejected_percent: new.max_ejected_percent.unwrap_or(old.max_ejected_percent),
                base_ejection: millis(new.base_ejection_ms).or(old.base_ejection),
            }),
        }
    }
}
