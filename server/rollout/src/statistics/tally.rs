//! Totals over requests, optionally broken down by instance and by sticky users' bucket set.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Mul, Sub};

use prost::Message;
use trimtab_load::rate::Rate;
use trimtab_proto::requests::BUCKET_SETS;
use trimtab_registry::name::InstanceId;

/// Maximum number of tracked segments, which bounds memory as instances come and go.
pub(crate) const SEGMENTS_MAX: usize = 128;

/// Request counts below this are rounding errors, and are treated as 0.
const REQUESTS_EPSILON: f64 = 1e-6;

/// A total, such as faults or milliseconds, and the number of requests it covers.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Tally {
    #[prost(double, tag = "1")]
    pub total: f64,
    #[prost(double, tag = "2")]
    pub requests: f64,
}

/// Identifies a subset of traffic: a bucket set by its number, or an instance by a hash of its ID.
pub(crate) type Segment = u64;

/// A tally broken down by segment.
///
/// A request can count toward both an instance and a bucket set, so segments needn't add up to
/// `all`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Breakdown {
    #[prost(message, required, tag = "1")]
    pub(crate) all: Tally,
    #[prost(btree_map = "uint64, message", tag = "2")]
    pub(crate) segments: BTreeMap<Segment, Tally>,
}

/// Returns an instance's segment. Values below `BUCKET_SETS` are reserved for bucket sets.
pub(crate) fn instance_segment(id: &InstanceId) -> Segment {
    trimtab_proto::checksum(id.as_str().as_bytes()).max(BUCKET_SETS.into())
}

pub(crate) fn is_bucket_set(segment: Segment) -> bool {
    segment < BUCKET_SETS.into()
}

// === impl Tally ===

impl Tally {
    pub(crate) fn new(total: f64, requests: f64) -> Tally {
        Tally { total, requests }
    }

    /// Returns the mean per request, or `None` if there were no requests.
    pub(crate) fn mean(self) -> Option<f64> {
        (self.requests > 0.0).then(|| self.total / self.requests)
    }

    /// Returns a tally with the same mean and the given request count.
    pub(crate) fn scaled_to(self, requests: f64) -> Tally {
        Tally::new(self.mean().unwrap_or(0.0) * requests, requests)
    }

    /// Returns an approximate 95% upper confidence bound on the fault rate.
    ///
    /// With no faults, this reduces to the rule of three (Hanley and Lippman-Hand, 1983).
    pub(crate) fn upper_bound(self) -> f64 {
        (self.total + 3.0 + 2.0 * self.total.sqrt()) / self.requests
    }

    /// Returns the p-value (Fisher's test) for this fault rate being higher than `other`.
    pub(crate) fn p_value_above(self, other: Tally) -> f64 {
        self.to_rate().p_value_above(other.to_rate())
    }

    /// Adds the change in in-flight requests to a fault tally, so that they count when they start.
    ///
    /// Errors are reported immediately, but successful streams are only reported on completion,
    /// which would skew the rate after a shift.
    pub(crate) fn started(self, in_flight_change: f64) -> Tally {
        let requests = self.requests + in_flight_change.round();
        Tally::new(self.total, requests.max(self.total))
    }

    /// Rounds a fault tally to whole counts.
    pub(crate) fn to_rate(self) -> Rate {
        Rate {
            requests: self.requests.round() as u64,
            faults: self.total.round() as u64,
        }
    }
}

impl From<Rate> for Tally {
    fn from(rate: Rate) -> Tally {
        Tally::new(rate.faults as f64, rate.requests as f64)
    }
}

impl Add for Tally {
    type Output = Tally;

    fn add(self, other: Tally) -> Tally {
        Tally::new(self.total + other.total, self.requests + other.requests)
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        *self = *self + other;
    }
}

/// Saturating subtraction.
///
/// A release's counts and its segments' counts are reported separately, so `other` can have more
/// requests than `self`. The result is then an empty tally. A remainder that is only a rounding
/// error also becomes empty, since its mean would be meaningless.
impl Sub for Tally {
    type Output = Tally;

    fn sub(self, other: Tally) -> Tally {
        let requests = self.requests - other.requests;
        if requests >= REQUESTS_EPSILON {
            Tally::new((self.total - other.total).max(0.0), requests)
        } else {
            Tally::default()
        }
    }
}

impl Mul<f64> for Tally {
    type Output = Tally;

    fn mul(self, factor: f64) -> Tally {
        Tally::new(self.total * factor, self.requests * factor)
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Tally>>(tallies: I) -> Tally {
        tallies.fold(Tally::default(), Add::add)
    }
}

// === impl Breakdown ===

impl Breakdown {
    /// Adds `tally` to the total, and to its bucket set's segment if it has one.
    pub(crate) fn add(&mut self, set: Option<u8>, tally: Tally) {
        self.all += tally;
        if let Some(set) = set {
            *self.segments.entry(set.into()).or_default() += tally;
        }
    }

    /// Adds `other`, scaled by `weight`.
    pub(crate) fn merge(&mut self, other: &Breakdown, weight: f64) {
        self.all += other.all * weight;
        for (segment, tally) in &other.segments {
            *self.segments.entry(*segment).or_default() += *tally * weight;
        }
        self.keep_largest_totals(SEGMENTS_MAX);
    }

    pub(crate) fn without(&self, segment: Segment) -> Tally {
        self.all - self.segments.get(&segment).copied().unwrap_or_default()
    }

    /// Returns the segment whose removal lowers the mean the most, or `None` if none lowers it.
    ///
    /// A segment that contains all requests is never returned.
    pub(crate) fn worst(&self) -> Option<Segment> {
        let (segment, mean_of_rest) = self
            .segments
            .keys()
            .filter_map(|segment| Some((*segment, self.without(*segment).mean()?)))
            .min_by(|(_, a), (_, b)| a.total_cmp(b))?;
        (Some(mean_of_rest) < self.all.mean()).then_some(segment)
    }

    /// Returns the worst segment if its fault rate is significantly above the rest.
    ///
    /// Being the worst isn't enough, since even among identical segments one has to come last.
    pub(crate) fn outlier(&self) -> Option<Segment> {
        let worst = self.worst()?;
        let rest = self.without(worst);
        let worst_rate = (self.all - rest).to_rate();
        worst_rate
            .is_significantly_above(rest.to_rate())
            .then_some(worst)
    }

    pub(crate) fn without_outlier(&self) -> Tally {
        self.outlier()
            .map_or(self.all, |segment| self.without(segment))
    }

    pub(crate) fn without_worst(&self) -> Tally {
        self.worst()
            .map_or(self.all, |segment| self.without(segment))
    }

    /// Keeps only the `count` segments with the highest totals.
    pub(crate) fn keep_largest_totals(&mut self, count: usize) {
        if self.segments.len() > count {
            let mut ranked: Vec<_> = std::mem::take(&mut self.segments).into_iter().collect();
            ranked.sort_by(|(_, a), (_, b)| b.total.total_cmp(&a.total));
            self.segments.extend(ranked.into_iter().take(count));
        }
    }
}

impl From<Tally> for Breakdown {
    fn from(all: Tally) -> Breakdown {
        let segments = BTreeMap::new();
        Breakdown { all, segments }
    }
}

impl<'a> Sum<&'a Breakdown> for Breakdown {
    fn sum<I: Iterator<Item = &'a Breakdown>>(breakdowns: I) -> Breakdown {
        let mut sum = Breakdown::default();
        for breakdown in breakdowns {
            sum.merge(breakdown, 1.0);
        }
        sum
    }
}
