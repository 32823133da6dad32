//! Subtracts the totals of two polls of the replicas. So each reported call is in one interval.

use std::collections::{BTreeMap, HashMap};

use trimtab_proto::internal::v1::{CallTotals, LoadResponse, LoadTotals};
use trimtab_proto::latency::Latencies;
use trimtab_registry::rollout::Canary;

use crate::sample::Sample;

/// After so many intervals, the callers of a silent replica have moved to other replicas.
const LEFT_OUT_MAX: u32 = 6;

/// The most calls that one row of totals adds to an interval. Callers can report any number.
const COUNT_MAX: u64 = 1 << 40;

/// The answers of all replicas to one request for their totals.
#[derive(Debug, Default)]
pub struct Poll {
    /// The process id of each replica. `None` if it did not answer.
    replicas: BTreeMap<u64, Option<u64>>,
    /// By service, each with its replica.
    totals: HashMap<String, Vec<(u64, LoadTotals)>>,
}

impl Poll {
    /// Adds the answer of a replica, or that it did not answer. A poll of many services has several
    /// answers of each replica. A replica counts only if one process gave all of them.
    pub fn add(&mut self, replica: u64, answer: Option<LoadResponse>) {
        let process = answer.as_ref().map(|answer| answer.process_id);
        let known = self.replicas.entry(replica).or_insert(process);
        if *known != process {
            *known = None;
        }
        for mut totals in answer.into_iter().flat_map(|answer| answer.totals) {
            let of_service = self.totals.entry(std::mem::take(&mut totals.service));
            of_service.or_default().push((replica, totals));
        }
    }
}

/// The totals of one service at the last poll.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    replicas: BTreeMap<u64, Option<u64>>,
    totals: BTreeMap<Row, CallTotals>,
    /// The calls of the last interval that was not left out.
    last_calls: u64,
    left_out: u32,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    replica: u64,
    group: String,
    instance: String,
    identity: String,
}

impl Sampler {
    /// Returns the calls to the canary and to its control since the last poll. `None` for the first
    /// poll, and if most calls were probably reported to a replica that does not answer.
    pub(crate) fn sample(&mut self, poll: &Poll, canary: &Canary) -> Option<[Sample; 2]> {
        let before = std::mem::replace(&mut self.replicas, poll.replicas.clone());
        let is_comparable = |replica: &u64| {
            let process = poll.replicas.get(replica).copied().flatten();
            process.is_some() && before.get(replica) == Some(&process)
        };
        let earlier = std::mem::take(&mut self.totals);
        let mut samples = [Sample::default(), Sample::default()];
        let rows = poll.totals.get(canary.service.as_str());
        for (replica, message) in rows.into_iter().flatten() {
            let Some(side) = side(canary, &message.group) else {
                continue;
            };
            let row = Row {
                replica: *replica,
                group: message.group.clone(),
                instance: message.instance_id.clone(),
                identity: message.identity.clone(),
            };
            let later = message.totals.clone().unwrap_or_default();
            if is_comparable(replica) {
                add(&mut samples[side], &row, &later, earlier.get(&row));
            }
            self.totals.insert(row, later);
        }
        let calls = samples[0].calls + samples[1].calls;
        let is_partial = !poll.replicas.keys().all(is_comparable);
        let lacks_most = is_partial && calls < self.last_calls / 2 && self.left_out < LEFT_OUT_MAX;
        if before.is_empty() || lacks_most {
            self.left_out += 1;
            return None;
        }
        (self.last_calls, self.left_out) = (calls, 0);
        Some(samples)
    }
}

/// 0 for the canary, 1 for a control.
fn side(canary: &Canary, group: &str) -> Option<usize> {
    if canary.group.as_str() == group {
        return Some(0);
    }
    let mut controls = canary.controls.iter();
    controls
        .any(|control| control.as_str() == group)
        .then_some(1)
}

fn add(sample: &mut Sample, row: &Row, later: &CallTotals, earlier: Option<&CallTotals>) {
    // A replica drops the totals of instances and identities, and begins them again at 0.
    let has_grown = |earlier: &&CallTotals| {
        let grows = |of: fn(&CallTotals) -> u64| of(later).wrapping_sub(of(earlier)) < u64::MAX / 2;
        grows(|totals| totals.calls)
            && grows(|totals| totals.errors)
            && grows(|totals| totals.client_errors)
            && grows(|totals| totals.unreachable)
    };
    let zero = CallTotals::default();
    let earlier = earlier.filter(has_grown).unwrap_or(&zero);
    let growth = |of: fn(&CallTotals) -> u64| of(later).wrapping_sub(of(earlier)).min(COUNT_MAX);
    let errors = growth(|totals| totals.errors);
    let client_errors = growth(|totals| totals.client_errors);
    let unreachable = growth(|totals| totals.unreachable);
    let kinds = [
        (&mut sample.errors, errors + unreachable),
        (&mut sample.client_errors, client_errors),
    ];
    for (failures, count) in kinds.into_iter().filter(|(_, count)| *count > 0) {
        *match (row.instance.as_str(), row.identity.as_str()) {
            ("", "") => &mut failures.count,
            ("", identity) => failures.by_identity.entry(identity.into()).or_default(),
            (instance, _) => failures.by_instance.entry(instance.into()).or_default(),
        } += count;
    }
    if row.instance.is_empty() && row.identity.is_empty() {
        sample.calls += growth(|totals| totals.calls) + unreachable;
        sample.unreachable += unreachable;
        sample.in_flight_seconds += growth(|totals| totals.in_flight_millis) as f64 / 1_000.0;
        sample.latencies.add(&latencies(later, earlier));
    }
}

fn latencies(later: &CallTotals, earlier: &CallTotals) -> Latencies {
    let earlier = earlier.latency_buckets.iter().chain(std::iter::repeat(&0));
    let counts = later.latency_buckets.iter().zip(earlier);
    let counts = counts.map(|(later, earlier)| later.wrapping_sub(*earlier));
    let counts: Vec<u32> = counts.map(|count| count.try_into().unwrap_or(0)).collect();
    Latencies::from_counts(&counts).unwrap_or_default()
}
