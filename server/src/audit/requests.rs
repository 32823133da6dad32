//! Rate limits that keep a client from filling the disk with audit lines (pure).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Minimum interval between lines for the same identity, host and method.
const LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of distinct method and host pairs logged per identity in each [`LINE_INTERVAL`].
/// Any more are dropped.
const DISTINCT_REQUESTS_MAX: usize = 100;

/// An operator request, or any request that failed authorization.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ClientRequest {
    pub(crate) identity: String,
    pub(crate) is_denied: bool,
    /// The method name, or `connection` if the connection itself was rejected.
    pub(crate) request: String,
    /// The requested service, if the client was denied for lacking access to it.
    pub(crate) service: Option<String>,
    pub(crate) address: SocketAddr,
}

/// Tracks how many times a request has been repeated since its last audit line.
#[derive(Debug)]
struct Aggregate {
    interval_start: Instant,
    count: u64,
    last: ClientRequest,
}

/// How a request should be logged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RecordOutcome {
    /// Log the request immediately.
    NeedsLine,
    /// The request will be included in a later line's count.
    Aggregated,
    /// The request won't be logged.
    Dropped,
}

/// The key to which the [`DISTINCT_REQUESTS_MAX`] limit applies. An identity's allowed and denied
/// requests are limited separately.
#[derive(Debug, Eq, Hash, PartialEq)]
struct ClientKey {
    identity: String,
    is_denied: bool,
}

/// Identifies repeats of a request. The service isn't part of the key because a client could make
/// up thousands of service names.
#[derive(Debug, Eq, Hash, PartialEq)]
struct RequestKey {
    method: String,
    host: IpAddr,
}

/// Counts each client's repeated requests.
#[derive(Debug, Default)]
pub(super) struct RequestAggregator {
    clients: HashMap<ClientKey, HashMap<RequestKey, Aggregate>>,
}

impl RequestAggregator {
    /// Counts a request and returns how it should be logged.
    pub(super) fn record(&mut self, request: &ClientRequest, now: Instant) -> RecordOutcome {
        let client = ClientKey {
            identity: request.identity.clone(),
            is_denied: request.is_denied,
        };
        let requests = self.clients.entry(client).or_default();

        let key = RequestKey {
            method: request.request.clone(),
            host: request.address.ip(),
        };
        if let Some(aggregate) = requests.get_mut(&key) {
            aggregate.count += 1;
            aggregate.last = request.clone();
            return RecordOutcome::Aggregated;
        }

        if requests.len() >= DISTINCT_REQUESTS_MAX {
            return RecordOutcome::Dropped;
        }
        let aggregate = Aggregate {
            interval_start: now,
            count: 0,
            last: request.clone(),
        };
        requests.insert(key, aggregate);
        RecordOutcome::NeedsLine
    }

    /// Returns the aggregated requests that are due to be logged, with their counts.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<(ClientRequest, u64)> {
        let mut due = Vec::new();
        self.clients.retain(|_, requests| {
            requests.retain(|_, aggregate| {
                if now.duration_since(aggregate.interval_start) < LINE_INTERVAL {
                    return true;
                }
                // Forget a request that hasn't recurred for a full interval, so that its next
                // occurrence is logged immediately.
                if aggregate.count == 0 {
                    return false;
                }

                due.push((aggregate.last.clone(), aggregate.count));
                aggregate.interval_start = now;
                aggregate.count = 0;
                true
            });
            !requests.is_empty()
        });
        due
    }
}

/// Maximum number of instance events logged per identity in each [`LINE_INTERVAL`], which is enough
/// for the largest possible service. Without a limit, one service could fill the disk and prevent
/// later changes from being logged.
const INSTANCE_LINES_MAX: u32 = 20_000;

/// Counts instance lines per identity in the current interval.
#[derive(Debug, Default)]
pub(super) struct InstanceLineLimiter {
    lines_by_identity: HashMap<String, u32>,
    interval_start: Option<Instant>,
}

impl InstanceLineLimiter {
    /// Counts a line for an instance registered by `identity` and returns whether it's within the
    /// limit. Plaintext clients aren't limited.
    pub(super) fn try_acquire(&mut self, identity: &str, now: Instant) -> bool {
        if self
            .interval_start
            .is_none_or(|interval_start| now - interval_start >= LINE_INTERVAL)
        {
            self.lines_by_identity.clear();
            self.interval_start = Some(now);
        }

        if identity.is_empty() {
            return true;
        }
        let lines = self
            .lines_by_identity
            .entry(identity.to_owned())
            .or_default();
        *lines = lines.saturating_add(1);
        *lines <= INSTANCE_LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_requests_are_aggregated_into_one_line_per_minute() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let for_service = |request: &str, service: u64| ClientRequest {
            is_denied: true,
            identity: "spiffe://trimtab/service/cart".to_owned(),
            request: request.to_owned(),
            service: Some(format!("service-{service}")),
            address: ([127, 0, 0, 1], 1).into(),
        };
        let denied = |request| for_service(request, 49);
        let mut requests = RequestAggregator::default();
        assert_eq!(
            requests.record(&denied("Shift"), at(0)),
            RecordOutcome::NeedsLine
        );
        assert_eq!(
            requests.record(&denied("Teardown"), at(0)),
            RecordOutcome::NeedsLine
        );
        for second in 1..50 {
            assert_eq!(
                requests.record(&for_service("Shift", second), at(second)),
                RecordOutcome::Aggregated
            );
        }
        assert_eq!(requests.take_due(at(59)), []);
        assert_eq!(requests.take_due(at(60)), [(denied("Shift"), 49)]);
        assert_eq!(
            requests.record(&denied("Shift"), at(61)),
            RecordOutcome::Aggregated
        );
        assert_eq!(
            requests.record(&denied("Teardown"), at(61)),
            RecordOutcome::NeedsLine
        );
        assert_eq!(requests.take_due(at(120)), [(denied("Shift"), 1)]);
        assert_eq!(requests.take_due(at(180)), []);
        assert_eq!(
            requests.record(&denied("Shift"), at(181)),
            RecordOutcome::NeedsLine
        );
        let from_another_host = ClientRequest {
            address: ([127, 0, 0, 2], 1).into(),
            ..denied("Shift")
        };
        assert_eq!(
            requests.record(&from_another_host, at(182)),
            RecordOutcome::NeedsLine
        );
    }

    #[test]
    fn client_with_many_addresses_does_not_hide_others() {
        let from = |identity: &str, is_denied, host: u32| ClientRequest {
            identity: identity.to_owned(),
            is_denied,
            request: "Shift".to_owned(),
            service: None,
            address: (std::net::Ipv4Addr::from(host), 1).into(),
        };
        let mut requests = RequestAggregator::default();
        let now = Instant::now();
        let reader = (0..20_000).filter(|host| {
            requests.record(&from("reader", true, *host), now) == RecordOutcome::NeedsLine
        });
        assert_eq!(reader.count(), DISTINCT_REQUESTS_MAX);
        assert_eq!(
            requests.record(&from("ann", false, 0), now),
            RecordOutcome::NeedsLine
        );
        assert_eq!(
            requests.record(&from("cart", true, 0), now),
            RecordOutcome::NeedsLine
        );
    }

    #[test]
    fn instance_lines_are_rate_limited_per_identity() {
        let mut lines = InstanceLineLimiter::default();
        let now = Instant::now();
        let cart_lines = (0..3 * INSTANCE_LINES_MAX).filter(|_| lines.try_acquire("cart", now));
        assert_eq!(cart_lines.count(), INSTANCE_LINES_MAX as usize);
        assert!(lines.try_acquire("catalog", now));
        assert!(lines.try_acquire("cart", now + LINE_INTERVAL));
    }
}
