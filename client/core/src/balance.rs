//! Client-side load balancing.
//!
//! An [`EndpointSet`](endpoint_set::EndpointSet) combines a service's latest view with the state of
//! its connections to build an immutable [`Picker`](picker::Picker). Each request is then routed in
//! two stages: a rule, a sticky bucket or the weights select a group, and the balancing policy
//! selects an endpoint within it. A weighted group's share of traffic therefore doesn't depend on
//! how many instances it has.
//!
//! Request outcomes feed back into latency and error rate estimates, outlier detection and load
//! reports. This module does no I/O, and takes time and randomness as arguments.

pub(crate) mod avoidance;
pub mod endpoint;
pub(crate) mod endpoint_group;
pub mod endpoint_set;
pub mod endpoint_stats;
mod error_rate;
pub mod fallback;
mod hash_buckets;
mod latency;
mod locality;
mod maglev;
mod outlier_counters;
pub(crate) mod outlier_detection;
pub mod pick_endpoint;
pub mod picker;
mod picker_config;
mod picker_state;
mod retained_endpoints;
mod slow_start;
mod subset;
#[cfg(test)]
pub(crate) mod test_support;
#[cfg(test)]
mod tests;
mod unreachable;
mod weighted_round_robin;
pub mod zone_split;
