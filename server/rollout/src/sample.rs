//! What callers reported about a canary or a control in one interval.

use std::collections::BTreeMap;

use trimtab_proto::latency::Latencies;

/// The calls to one side of a rollout in one interval.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sample {
    /// All calls, including those that were given up or found the group unreachable.
    pub calls: u64,
    /// The calls that found the group unreachable.
    pub unreachable: u64,
    /// The failed calls, including the unreachable ones.
    pub errors: Failures,
    /// The calls with a response such as 404 or NOT_FOUND.
    pub client_errors: Failures,
    /// The number of ready instances.
    pub instances: u32,
    /// The latencies, as far as callers report them.
    pub latencies: Latencies,
    /// The time that calls were in flight, in seconds.
    pub in_flight_seconds: f64,
}

/// The calls of one kind that count against a release.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Failures {
    /// Their number.
    pub count: u64,
    /// Their number for each instance, as far as callers name it.
    pub by_instance: BTreeMap<String, u64>,
    /// Their number for each identity of callers. Empty without TLS.
    pub by_identity: BTreeMap<String, u64>,
    /// An instance whose failures are no evidence against its release.
    pub excused: Option<String>,
}
