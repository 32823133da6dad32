//! Request deadlines and their propagation through the `grpc-timeout` header.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::time::Instant;

/// Carries a request's remaining time. Also used for plain HTTP, which has no standard equivalent.
pub(super) const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// gRPC allows eight digits before the unit.
const DIGITS_MAX: usize = 8;
const AMOUNT_MAX: u128 = 99_999_999;

/// Allowance for an instance's timer firing slightly before ours.
const TIMER_TOLERANCE: Duration = Duration::from_millis(10);

/// Substitute for a timeout that would overflow `Instant`.
const FAR_FUTURE: Duration = Duration::from_secs(60 * 60 * 24 * 365 * 30);

/// A request extension that sets the request's deadline.
///
/// Use this to propagate an incoming request's deadline to your dependencies. If the request also
/// has a [trusted](crate::BalancerBuilder::untrusted_requests) `grpc-timeout` header, the earlier
/// deadline applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline(Instant);

/// A request's effective timeout, and when it expires.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallDeadline {
    pub(crate) timeout: Duration,
    pub(crate) expires_at: Instant,
}

// === impl Deadline ===

impl Deadline {
    /// Creates a deadline that expires after `time`.
    pub fn after(time: Duration) -> Self {
        Self(saturating_add(Instant::now(), time))
    }

    /// Reads an incoming request's deadline from its `grpc-timeout` header.
    ///
    /// Returns `None` unless the header contains 1 to 8 digits followed by a unit.
    ///
    /// Only use this with trusted callers. Timeouts count as instance failures, so an end user who
    /// sends tiny deadlines could get healthy instances ejected.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        grpc_timeout(headers).map(Self::after)
    }

    /// Returns the time remaining, or zero if the deadline has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

// === impl CallDeadline ===

impl CallDeadline {
    /// Returns the earliest deadline set by the header, the extension or the balancer's timeout.
    pub(crate) fn earliest(
        headers: &HeaderMap,
        deadline: Option<&Deadline>,
        timeout: Option<Duration>,
    ) -> Option<Self> {
        let header = grpc_timeout(headers);
        if header.is_none() && timeout.is_none() && deadline.is_none() {
            return None;
        }

        let now = Instant::now();
        let deadline = deadline.map(|deadline| deadline.0.saturating_duration_since(now));
        let limits = [header, timeout, deadline];
        let shortest = limits.into_iter().flatten().min()?;
        Some(Self {
            timeout: shortest,
            expires_at: saturating_add(now, shortest),
        })
    }

    /// Returns `true` if the deadline has passed, or is so close that the instance's timer may
    /// already have fired.
    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at.saturating_duration_since(Instant::now()) <= TIMER_TOLERANCE
    }

    /// Sets an attempt's `grpc-timeout` header to the remaining time.
    pub(crate) fn write(&self, headers: &mut HeaderMap, now: Instant) {
        let remaining = self.expires_at.saturating_duration_since(now);
        if let Ok(value) = HeaderValue::try_from(format_timeout(remaining)) {
            headers.insert(GRPC_TIMEOUT, value);
        }
    }
}

fn saturating_add(now: Instant, time: Duration) -> Instant {
    now.checked_add(time).unwrap_or(now + FAR_FUTURE)
}

/// Formats a `grpc-timeout` value using the most precise unit that fits.
fn format_timeout(remaining: Duration) -> String {
    let units = [
        (remaining.as_micros(), "u"),
        (remaining.as_millis(), "m"),
        (u128::from(remaining.as_secs()), "S"),
        (u128::from(remaining.as_secs() / 60), "M"),
    ];
    let fits = units.into_iter().find(|(amount, _)| *amount <= AMOUNT_MAX);
    let (amount, unit) = fits.unwrap_or((u128::from(remaining.as_secs() / 3_600), "H"));
    format!("{}{unit}", amount.min(AMOUNT_MAX))
}

/// Reads the `grpc-timeout` header: up to eight digits and a unit.
fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let all_digits = digits.bytes().all(|byte| byte.is_ascii_digit());
    if digits.is_empty() || digits.len() > DIGITS_MAX || !all_digits {
        return None;
    }

    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3_600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(value: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(GRPC_TIMEOUT, HeaderValue::from_static(value));
        headers
    }

    #[test]
    fn parses_grpc_timeout_header() {
        let read = |value| grpc_timeout(&headers(value));
        assert_eq!(read("250m"), Some(Duration::from_millis(250)));
        assert_eq!(
            read("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3_600))
        );
        for bad in ["", "m", "5", "5x", "123456789n", "-1S", "+1S"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }

    #[test]
    fn time_left_is_written_in_the_finest_unit_that_fits() {
        for (remaining, expected) in [
            (Duration::ZERO, "0u"),
            (Duration::from_micros(1_500), "1500u"),
            (Duration::from_secs(99), "99000000u"),
            (Duration::from_secs(100), "100000m"),
            (Duration::from_secs(200_000), "200000S"),
            (Duration::from_secs(6_000_000_000), "1666666H"),
            (Duration::MAX, "99999999H"),
        ] {
            assert_eq!(format_timeout(remaining), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn earliest_deadline_wins_and_remaining_time_is_propagated() {
        let now = Instant::now();
        let hour = Deadline::after(Duration::from_secs(3_600));
        let propagated = |limit: &CallDeadline, now| {
            let mut headers = headers("2S");
            limit.write(&mut headers, now);
            headers.get(GRPC_TIMEOUT).cloned().unwrap()
        };
        let by_header = CallDeadline::earliest(&headers("2S"), Some(&hour), None).unwrap();
        assert_eq!(propagated(&by_header, now), "2000000u");
        let later = now + Duration::from_millis(500);
        assert_eq!(propagated(&by_header, later), "1500000u");
        let second = Some(Duration::from_secs(1));
        let by_builder = CallDeadline::earliest(&headers("2S"), Some(&hour), second).unwrap();
        assert_eq!(propagated(&by_builder, now), "1000000u");
        assert!(CallDeadline::earliest(&HeaderMap::new(), None, None).is_none());
    }
}
