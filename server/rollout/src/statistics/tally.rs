//! Sums over some calls, and the parts of them that one instance or one set of users has.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Mul, Sub};

use prost::Message;
use trimtab_load::rate::Rate;
use trimtab_proto::requests::BUCKET_SETS;
use trimtab_registry::name::InstanceId;

/// Instances can come and go, so the number of parts that are kept is bounded.
pub(crate) const SEGMENTS_MAX: usize = 128;

/// A difference of calls below this is only a rounding error, and counts as no calls.
const REQUESTS_EPSILON: f64 = 1e-6;

/// A total, such as faults or milliseconds, and the calls that it is from.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Tally {
    #[prost(double, tag = "1")]
    pub total: f64,
    #[prost(double, tag = "2")]
    pub requests: f64,
}

/// Names one instance, or one set of sticky users. A set has its own number, and an instance has a
/// hash of its id.
pub(crate) type Segment = u64;

/// A tally with its parts. One call can count in two parts, its instance and its set of users, so
/// the parts need not add up to `all`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Breakdown {
    #[prost(message, required, tag = "1")]
    pub(crate) all: Tally,
    #[prost(btree_map = "uint64, message", tag = "2")]
    pub(crate) segments: BTreeMap<Segment, Tally>,
}

/// The part of an instance. The numbers below `BUCKET_SETS` name the sets of users, so a hash in
/// that range is raised above them.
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

    /// The total divided by the calls. `None` without calls.
    pub(crate) fn mean(self) -> Option<f64> {
        (self.requests > 0.0).then(|| self.total / self.requests)
    }

    /// The same mean over another number of calls.
    pub(crate) fn scaled_to(self, requests: f64) -> Tally {
        Tally::new(self.mean().unwrap_or(0.0) * requests, requests)
    }

    /// An upper confidence bound of a rate of faults, at about 95%. Without a fault, it is the rule
    /// of three (Hanley and Lippman-Hand, 1983).
    pub(crate) fn upper_bound(self) -> f64 {
        (self.total + 3.0 + 2.0 * self.total.sqrt()) / self.requests
    }

    /// Rounds a tally of faults.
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

/// Returns what is left of a tally without one of its parts.
///
/// Callers report a whole and its parts separately, so a part can have more calls than its whole.
/// The result is then an empty tally, not a negative one. The result is also empty if only a
/// rounding error is left of the calls, because a mean over them would be arbitrary.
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
    /// Adds calls to the whole, and also to the part of their `set` of sticky users if they have
    /// one.
    pub(crate) fn count(&mut self, set: Option<u8>, tally: Tally) {
        self.all += tally;
        if let Some(set) = set {
            *self.segments.entry(set.into()).or_default() += tally;
        }
    }

    /// Adds other calls, each with this weight.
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

    /// The worst part: the one without which the mean is lowest. `None` if leaving out no part
    /// lowers the mean. A part that has all calls is never the worst, because no mean is left
    /// without it.
    pub(crate) fn worst(&self) -> Option<Segment> {
        let (segment, mean_of_rest) = self
            .segments
            .keys()
            .filter_map(|segment| Some((*segment, self.without(*segment).mean()?)))
            .min_by(|(_, a), (_, b)| a.total_cmp(b))?;
        (Some(mean_of_rest) < self.all.mean()).then_some(segment)
    }

    /// The worst part, if its rate of faults is clearly above the rate of the other calls. Even
    /// among equal parts, one is the worst by chance, so being the worst does not make a part an
    /// outlier.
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

    /// Forgets all parts but the `count` with the highest totals.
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
