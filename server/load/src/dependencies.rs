//! Counts the calls from each release to each other service, on one replica.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use trimtab_proto::internal::v1::{DependencyRequests, DependencyTotals};
use trimtab_registry::name::{CallerService, ServiceName};

use crate::load::{LOAD_WINDOW, Load};
use crate::rate::Rate;

/// Callers choose the names of their services, so the table needs a bound. An entry takes less than
/// a kilobyte.
pub const DEPENDENCIES_MAX: usize = 30_000;

/// A dependency without a report is forgotten after this time.
const RETENTION: Duration = Duration::from_secs(600);

/// The reports of this time share one entry of the window.
const SLOT: Duration = Duration::from_millis(900);

/// Totals wrap around, so a larger number in one report could cancel the calls of others.
const COUNT_MAX: u64 = u32::MAX as u64;

/// The most latency that one report adds, for the same reason as [`COUNT_MAX`].
const LATENCY_MICROS_MAX: u128 = 1 << 46;

/// The release whose calls a report has.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Source {
    /// The release that the caller says it is part of. `None` if the caller names no service.
    pub release: Option<CallerService>,
    /// Whether the caller has proven that it is this release. Only then do its calls count in a
    /// rollout.
    pub is_verified: bool,
}

/// Some calls to a dependency.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Requests {
    /// Requests. A retried request counts once, by its last attempt.
    pub requests: u64,
    /// The requests that failed.
    pub errors: u64,
    timed_requests: u64,
    latency_micros: u64,
}

/// The table of one replica.
#[derive(Debug, Default)]
pub struct Dependencies {
    entries: HashMap<(Source, ServiceName), Entry>,
    swept_at: Duration,
}

#[derive(Debug, Default)]
struct Entry {
    total: Requests,
    /// The recent reports with the time of their arrival, the oldest first.
    window: VecDeque<(Duration, Requests)>,
}

impl Requests {
    /// The requests of a report.
    pub fn from_load(load: &Load) -> Requests {
        let rate = Rate::from_requests(load);
        let requests = rate.requests.min(COUNT_MAX);
        Requests {
            requests,
            errors: rate.faults.min(requests),
            timed_requests: load.latencies.requests().min(requests),
            latency_micros: load.latency_total.as_micros().min(LATENCY_MICROS_MAX) as u64,
        }
    }

    /// Calls that have all succeeded, and took `latency` together.
    pub fn from_successes(requests: u64, latency: Duration) -> Requests {
        let requests = requests.min(COUNT_MAX);
        let latency_micros = latency.as_micros().min(LATENCY_MICROS_MAX) as u64;
        Requests {
            requests,
            errors: 0,
            timed_requests: requests,
            latency_micros,
        }
    }

    /// The sum of both.
    #[must_use]
    pub fn merge(self, other: Requests) -> Requests {
        self.combine(other, u64::saturating_add)
    }

    /// The calls since `earlier`, which are totals of the same entry. `None` if the entry has begun
    /// again at 0.
    pub(crate) fn since(self, earlier: Requests) -> Option<Requests> {
        let delta = self.combine(earlier, u64::wrapping_sub);
        (delta.requests.max(delta.errors) < u64::MAX / 2).then_some(delta)
    }

    /// The mean latency of the successful calls. `None` if their callers report none.
    pub fn mean_latency(self) -> Option<Duration> {
        self.latency_micros
            .checked_div(self.timed_requests)
            .map(Duration::from_micros)
    }

    fn combine(self, other: Requests, operation: fn(u64, u64) -> u64) -> Requests {
        Requests {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            timed_requests: operation(self.timed_requests, other.timed_requests),
            latency_micros: operation(self.latency_micros, other.latency_micros),
        }
    }

    pub(crate) fn from_message(message: Option<DependencyRequests>) -> Requests {
        let DependencyRequests {
            requests,
            errors,
            timed_requests,
            latency_micros,
        } = message.unwrap_or_default();
        Requests {
            requests,
            errors,
            timed_requests,
            latency_micros,
        }
    }

    fn to_message(self) -> DependencyRequests {
        let Requests {
            requests,
            errors,
            timed_requests,
            latency_micros,
        } = self;
        DependencyRequests {
            requests,
            errors,
            timed_requests,
            latency_micros,
        }
    }
}

impl Dependencies {
    /// Adds calls that were reported now. `now` is from a monotonic clock. While the table has
    /// [`DEPENDENCIES_MAX`] entries, new dependencies are not counted.
    pub fn add(
        &mut self,
        now: Duration,
        source: &Source,
        service: &ServiceName,
        requests: Requests,
    ) {
        if now >= self.swept_at + LOAD_WINDOW {
            self.swept_at = now;
            self.entries.retain(|_, entry| {
                entry
                    .window
                    .back()
                    .is_some_and(|(at, _)| *at + RETENTION > now)
            });
        }

        let key = (source.clone(), service.clone());
        if requests.requests > 0
            && (self.entries.len() < DEPENDENCIES_MAX || self.entries.contains_key(&key))
        {
            self.entries.entry(key).or_default().add(now, requests);
        }
    }

    /// The dependencies with a recent failure, all those of the services in `callers`, and with
    /// `all` each one with a recent call.
    pub fn messages(
        &self,
        now: Duration,
        callers: &[ServiceName],
        all: bool,
    ) -> Vec<DependencyTotals> {
        let callers: HashSet<&ServiceName> = callers.iter().collect();

        let mut messages = Vec::new();
        for ((source, service), entry) in &self.entries {
            let release = source.release.as_ref();
            let recent = entry.recent(now);
            let is_selected = recent.errors > 0
                || all && recent.requests > 0
                || release.is_some_and(|caller| callers.contains(&caller.service));
            if !is_selected {
                continue;
            }

            let group = release.and_then(|caller| caller.group.as_ref());
            messages.push(DependencyTotals {
                caller_service: release
                    .map(|caller| caller.service.to_string())
                    .unwrap_or_default(),
                caller_group: group.map(ToString::to_string).unwrap_or_default(),
                service: service.to_string(),
                is_verified: source.is_verified,
                total: Some(entry.total.to_message()),
                recent: Some(recent.to_message()),
            });
        }
        messages
    }
}

impl Entry {
    fn add(&mut self, now: Duration, requests: Requests) {
        self.total = self.total.combine(requests, u64::wrapping_add);
        self.window.retain(|(at, _)| *at + LOAD_WINDOW > now);
        match self.window.back_mut() {
            Some((at, last)) if *at + SLOT > now => *last = last.merge(requests),
            _ => self.window.push_back((now, requests)),
        }
    }

    fn recent(&self, now: Duration) -> Requests {
        let recent = self.window.iter().filter(|(at, _)| *at + LOAD_WINDOW > now);
        recent.fold(Requests::default(), |sum, (_, requests)| {
            sum.merge(*requests)
        })
    }
}
