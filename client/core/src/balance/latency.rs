//! Per-endpoint latency estimation.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Time constant of the moving average. A sample loses about two thirds of its weight in this time.
const DECAY: Duration = Duration::from_secs(5);

/// An endpoint is queueing if a response takes this many times its baseline.
const QUEUEING_FACTOR: f64 = 4.0;

/// How many responses an average needs before it can serve as a baseline.
const BASELINE_SAMPLES_MIN: u32 = 10;

/// How long a baseline is kept after the last accepted offer.
const BASELINE_RETENTION: Duration = Duration::from_secs(30);

/// An exponentially weighted moving average (EWMA) of an endpoint's latency, decayed by time.
///
/// This is deliberately not a peak EWMA, which jumps on a single slow response. At low request
/// rates, that would starve the endpoint of traffic for several seconds.
#[derive(Debug, Default)]
pub(crate) struct LatencyAverage(Mutex<Option<Average>>);

#[derive(Debug, Clone, Copy)]
struct Average {
    seconds: f64,
    samples: u32,
    updated_at: Instant,
    latest_seconds: f64,
    baseline: Option<Baseline>,
}

/// The average from before an endpoint began taking another's traffic.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    seconds: f64,
    expires_at: Instant,
}

impl LatencyAverage {
    /// Records a response's latency.
    pub(crate) fn record(&self, now: Instant, latency: Duration) {
        let latency = latency.as_secs_f64();
        let mut guard = self.lock();
        let average = guard.get_or_insert(Average {
            seconds: latency,
            samples: 0,
            updated_at: now,
            latest_seconds: latency,
            baseline: None,
        });
        average.latest_seconds = latency;
        average.samples = average.samples.saturating_add(1);

        // Give the new sample more weight the longer it has been since the previous one. The nth
        // sample always gets a weight of at least 1/n, as in a plain mean. Otherwise, the first
        // sample would dominate the average for several seconds.
        let weight = (1.0 - decay(average.updated_at, now)).max(1.0 / f64::from(average.samples));
        average.seconds += (latency - average.seconds) * weight;
        average.updated_at = average.updated_at.max(now);
    }

    /// Records a failed request's duration, rounded up to the average. A fast failure must not
    /// lower the average, either directly or by letting it decay as if the endpoint were idle.
    pub(crate) fn record_failure(&self, now: Instant, duration: Duration) {
        if let Some(average) = self.get() {
            self.record(now, duration.max(average));
        }
    }

    /// Returns the average, or `None` before the first response.
    pub(crate) fn get(&self) -> Option<Duration> {
        let average = (*self.lock())?;
        Some(Duration::from_secs_f64(average.seconds))
    }

    /// Returns the average, decayed by the time since the last response.
    ///
    /// Use this for an idle endpoint, so that a slow one is eventually tried again.
    pub(crate) fn get_decayed(&self, now: Instant) -> Option<Duration> {
        let average = (*self.lock())?;
        Some(Duration::from_secs_f64(
            average.seconds * decay(average.updated_at, now),
        ))
    }

    /// Offers the endpoint extra traffic, and returns `false` if it has begun to queue requests.
    ///
    /// The first offer saves the average as a baseline, which is kept while offers are accepted.
    /// It's compared with the latest response, because the average lags a growing queue by seconds.
    pub(crate) fn accepts_extra_traffic(&self, now: Instant) -> bool {
        let mut guard = self.lock();
        let Some(average) = guard.as_mut() else {
            return true;
        };
        if average.samples < BASELINE_SAMPLES_MIN {
            return true;
        }

        let seconds = match average.baseline {
            Some(baseline) if now < baseline.expires_at => baseline.seconds,
            _ => average.seconds,
        };
        if average.latest_seconds > seconds * QUEUEING_FACTOR {
            return false;
        }

        average.baseline = Some(Baseline {
            seconds,
            expires_at: now + BASELINE_RETENTION,
        });
        true
    }

    pub(crate) fn reset(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Average>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a moving average's decay factor, which falls from 1 toward 0 as the average ages.
pub(crate) fn decay(updated_at: Instant, now: Instant) -> f64 {
    let age = now.saturating_duration_since(updated_at);
    (-age.as_secs_f64() / DECAY.as_secs_f64()).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn average_tracks_sustained_changes_but_not_spikes() {
        let (latency, started) = (LatencyAverage::default(), Instant::now());
        let record = |from: u64, to: u64, latency_ms: u64| {
            for at in (from..to).step_by(50) {
                latency.record(started + ms(at), ms(latency_ms));
            }
            latency.get().unwrap()
        };
        assert_eq!(latency.get(), None);
        assert_eq!(record(0, 1_000, 10), ms(10));
        assert!(record(1_000, 1_050, 200) < ms(20));
        assert!(record(1_050, 6_000, 100) > ms(60));
        assert!(record(6_000, 40_000, 10) < ms(11));
    }

    #[test]
    fn average_decays_only_while_idle() {
        let (latency, started) = (LatencyAverage::default(), Instant::now());
        latency.record(started, ms(100));
        assert_eq!(latency.get(), Some(ms(100)));
        let decayed = latency.get_decayed(started + DECAY).unwrap();
        assert!(decayed > ms(36) && decayed < ms(37), "{decayed:?}");
    }

    #[test]
    fn baseline_is_fixed_while_extra_traffic_is_accepted() {
        let (latency, started) = (LatencyAverage::default(), Instant::now());
        let respond = |seconds: std::ops::Range<u64>, latency_ms| {
            let accepted = seconds.filter(|second| {
                let now = started + Duration::from_secs(*second);
                latency.record(now, ms(latency_ms));
                latency.accepts_extra_traffic(now)
            });
            accepted.count()
        };

        assert_eq!(respond(0..20, 10), 20);
        assert_eq!(respond(20..200, 30), 180);
        assert_eq!(respond(200..229, 50), 0);
        // It's still slow without the extra traffic, so this is its new normal.
        assert_eq!(respond(229..249, 50), 20);
    }

    #[test]
    fn fast_failure_does_not_lower_the_average() {
        let (latency, started) = (LatencyAverage::default(), Instant::now());
        latency.record_failure(started, ms(1));
        assert_eq!(latency.get(), None);
        latency.record(started, ms(50));
        latency.record_failure(started + DECAY, ms(1));
        assert_eq!(latency.get(), Some(ms(50)));
        assert_eq!(latency.get_decayed(started + DECAY), Some(ms(50)));
        latency.record_failure(started + 2 * DECAY, ms(500));
        assert!(latency.get() > Some(ms(300)));
    }
}
