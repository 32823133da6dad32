//! The latency histogram used in load reports.
//!
//! Bucket 0 counts requests under 100 µs, and each bound is about 1.22 times the previous one,
//! which keeps quantile estimates within 25%. The last bucket starts at 19 seconds and has no upper
//! bound.

use std::time::Duration;

/// Number of buckets.
pub const BUCKETS: usize = 62;

/// Exclusive upper bound of each bucket but the last, in microseconds.
pub const BOUNDS_US: [u64; BUCKETS - 1] = bounds();

const fn bounds() -> [u64; BUCKETS - 1] {
    let mut bounds = [100; BUCKETS - 1];
    bounds[1] = 122;
    let mut index = 2;
    while index < bounds.len() {
        // Multiplying by 1.5 every two buckets gives a growth factor of √1.5 ≈ 1.22 using only
        // integer arithmetic.
        bounds[index] = bounds[index - 2] * 3 / 2;
        index += 1;
    }
    bounds
}

/// Returns the bucket index for `latency`, which is always less than [`BUCKETS`].
#[inline]
pub fn bucket(latency: Duration) -> usize {
    let micros = latency.as_micros();
    BOUNDS_US.partition_point(|bound| u128::from(*bound) <= micros)
}

/// A latency histogram with saturating counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latencies([u32; BUCKETS]);

/// The error returned when a report contains more than [`BUCKETS`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyBuckets(
    /// Number of counts in the report.
    pub usize,
);

impl Default for Latencies {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl Latencies {
    /// Builds a histogram from reported counts, padding with zeros.
    ///
    /// # Errors
    ///
    /// Fails if there are more than [`BUCKETS`] counts.
    pub fn from_counts(counts: &[u32]) -> Result<Self, TooManyBuckets> {
        let mut padded = [0; BUCKETS];
        match padded.get_mut(..counts.len()) {
            Some(first) => first.copy_from_slice(counts),
            None => return Err(TooManyBuckets(counts.len())),
        }
        Ok(Self(padded))
    }

    /// Returns the counts to report, without trailing zeros.
    pub fn to_counts(&self) -> Vec<u32> {
        let last_nonzero = self.0.iter().rposition(|count| *count > 0);
        self.0[..last_nonzero.map_or(0, |last| last + 1)].to_vec()
    }

    /// Records one request's latency.
    #[inline]
    pub fn record(&mut self, latency: Duration) {
        let count = &mut self.0[bucket(latency)];
        *count = count.saturating_add(1);
    }

    /// Merges another histogram into this one.
    #[inline]
    pub fn merge(&mut self, other: &Self) {
        for (count, other_count) in self.0.iter_mut().zip(&other.0) {
            *count = count.saturating_add(*other_count);
        }
    }

    /// Returns the number of recorded requests.
    #[inline]
    pub fn requests(&self) -> u64 {
        self.0.iter().map(|count| u64::from(*count)).sum()
    }

    /// Returns the number of requests in `latency`'s bucket and all slower buckets.
    pub fn requests_at_or_above(&self, latency: Duration) -> u64 {
        self.0[bucket(latency)..]
            .iter()
            .map(|count| u64::from(*count))
            .sum()
    }

    /// Estimates the latency at `quantile` (0 to 1), or returns `None` if the histogram is
    /// empty.
    ///
    /// The result is interpolated within its bucket. The unbounded last bucket yields its lower
    /// bound.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let requests = self.requests();
        if requests == 0 {
            return None;
        }

        let rank = quantile.clamp(0.0, 1.0) * requests as f64;
        let mut requests_below = 0.0;
        for (index, count) in self.0.iter().enumerate() {
            let count = f64::from(*count);
            let Some(end) = BOUNDS_US.get(index) else {
                break;
            };
            if count > 0.0 && requests_below + count >= rank {
                let start = index.checked_sub(1).map_or(0, |before| BOUNDS_US[before]);
                let offset_us = (rank - requests_below) / count * (end - start) as f64;
                return Some(Duration::from_micros(start + offset_us as u64));
            }
            requests_below += count;
        }
        BOUNDS_US.last().copied().map(Duration::from_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn every_latency_has_a_bucket_and_the_bounds_are_as_documented() {
        assert_eq!(BOUNDS_US[..4], [100, 122, 150, 183]);
        assert_eq!(BOUNDS_US[BUCKETS - 2] / 1_000_000, 19);
        assert_eq!(bucket(Duration::ZERO), 0);
        assert_eq!(bucket(Duration::from_micros(99)), 0);
        assert_eq!(bucket(Duration::from_micros(100)), 1);
        assert_eq!(bucket(ms(30_000)), BUCKETS - 1);
        assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
        for (index, bound) in BOUNDS_US.iter().enumerate() {
            assert_eq!(bucket(Duration::from_micros(bound - 1)), index);
            assert_eq!(bucket(Duration::from_micros(*bound)), index + 1);
        }
    }

    #[test]
    fn quantile_error_is_below_25_percent() {
        let mut latencies = Latencies::default();
        let truth: Vec<Duration> = (1..=1_000).map(ms).collect();
        truth.iter().for_each(|latency| latencies.record(*latency));
        for quantile in [0.01, 0.5, 0.9, 0.99, 1.0] {
            let exact = truth[((quantile * 1_000.0) as usize).max(1) - 1].as_secs_f64();
            let read = latencies.quantile(quantile).unwrap().as_secs_f64();
            assert!(
                (read / exact - 1.0).abs() < 0.25,
                "{quantile}: {read} {exact}"
            );
        }
    }

    #[test]
    fn quantile_handles_empty_histogram_and_overflow_bucket() {
        assert_eq!(Latencies::default().quantile(0.5), None);
        let mut slow = Latencies::default();
        slow.record(ms(60_000));
        let last = Duration::from_micros(BOUNDS_US[BUCKETS - 2]);
        assert_eq!(slow.quantile(0.5), Some(last));
        assert_eq!(slow.quantile(f64::NAN), Some(last));
    }

    #[test]
    fn counts_round_trip_without_trailing_zeros() {
        let mut latencies = Latencies::default();
        assert!(latencies.to_counts().is_empty());
        latencies.record(Duration::from_micros(130));
        assert_eq!(latencies.to_counts(), [0, 0, 1]);
        let read = Latencies::from_counts(&[0, 0, 1]).unwrap();
        assert_eq!(read, latencies);
        latencies.merge(&read);
        assert_eq!(latencies.requests(), 2);
        let counts = vec![u32::MAX; BUCKETS];
        latencies.merge(&Latencies::from_counts(&counts).unwrap());
        assert_eq!(latencies.to_counts(), counts);
        let too_many = vec![0; BUCKETS + 1];
        assert_eq!(Latencies::from_counts(&too_many), Err(TooManyBuckets(63)));
    }
}
