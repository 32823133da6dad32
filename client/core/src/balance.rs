//! Selects the endpoint of the next call. Does no I/O: time and random numbers are parameters.

pub mod endpoint;
pub(crate) mod endpoint_group;
pub mod endpoint_set;
pub mod endpoint_stats;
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
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod regression_tests;
mod retained_endpoints;
mod slow_start;
mod subset;
#[cfg(test)]
pub(crate) mod test_support;
mod unreachable;
mod weighted_round_robin;
pub mod zone_split;
