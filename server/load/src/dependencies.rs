//! Per-replica request counts from each release to each of its dependencies.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::internal::v1::{DependencyRequests, DependencyTotals};
use trimtab_registry::name::{CallerService, ServiceName};

use crate::load::{LOAD_WINDOW, Load};
use crate::rate::Rate;

/// Maximum number of tracked dependencies, at under a kilobyte each.
///
/// The limit is needed because callers can report arbitrary service names. It allows 10,000
/// services to call 10 others each, while half of them run two releases.
pub const DEPENDENCIES_MAX: usize = 150_000;

/// How long a dependency is kept after its last report.
const RETENTION: Duration = Duration::from_secs(600);

/// Reports that arrive within this duration are merged into one window entry.
const SLOT_LENGTH: Duration = Duration::from_millis(900);

/// Maximum request count per report. Totals wrap, so a huge count could cancel out other reports.
const REQUESTS_PER_REPORT_MAX: u64 = u32::MAX as u64;

/// Maximum total latency per report, for the same reason as [`REQUESTS_PER_REPORT_MAX`].
const MICROS_PER_REPORT_MAX: u128 = 1 << 46;

/// The release that sent the requests in a load report.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Source {
    /// The release that the caller claims to belong to, or `None` if it didn't name a service.
    pub release: Option<CallerService>,
    /// Whether the caller's claim was verified. Rollouts ignore unverified sources.
    pub is_verified: bool,
}

/// Request statistics for a dependency.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Requests {
    /// Number of requests. A retried request counts once, with the outcome of its last attempt.
    pub requests: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Number of requests whose latency is included in `latency_micros`.
    timed_requests: u64,
    latency_micros: u64,
}

/// Which dependencies to include in a poll response.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// The dependencies of these services.
    CalledBy(&'a [ServiceName]),
    /// Every dependency with recent traffic.
    AllRecent,
}

/// The dependencies reported to one replica.
#[derive(Debug, Default)]
pub struct Dependencies {
    entries: HashMap<(Source, ServiceName), DependencyTraffic>,
    /// The number of entries that each reporter has added.
    counts: HashMap<Arc<str>, usize>,
    /// Monotonic time at which expired entries were last removed.
    swept_at: Duration,
}

/// The requests from one source to one service.
#[derive(Debug, Default)]
struct DependencyTraffic {
    /// The caller that first reported this dependency.
    reporter: Arc<str>,
    total: Requests,
    /// Recent reports, oldest first.
    window: VecDeque<Slot>,
    /// Monotonic time by which the last error has left the window.
    errors_until: Duration,
}

/// The merged reports of one [`SLOT_LENGTH`].
#[derive(Debug)]
struct Slot {
    /// Monotonic arrival time of the first report.
    start: Duration,
    requests: Requests,
}

impl Requests {
    /// Extracts the statistics from a load report.
    pub fn from_load(load: &Load) -> Requests {
        let rate = Rate::from_requests(load);
        let requests = rate.requests.min(REQUESTS_PER_REPORT_MAX);
        Requests {
            requests,
            errors: rate.faults.min(requests),
            timed_requests: load.latencies.requests().min(requests),
            latency_micros: load.latency_total.as_micros().min(MICROS_PER_REPORT_MAX) as u64,
        }
    }

    /// Creates statistics for successful requests whose latencies add up to `latency`.
    pub fn from_successes(requests: u64, latency: Duration) -> Requests {
        let requests = requests.min(REQUESTS_PER_REPORT_MAX);
        let latency_micros = latency.as_micros().min(MICROS_PER_REPORT_MAX) as u64;
        Requests {
            requests,
            errors: 0,
            timed_requests: requests,
            latency_micros,
        }
    }

    /// Returns the saturating sum of `self` and `other`.
    #[must_use]
    pub fn merge(self, other: Requests) -> Requests {
        self.combine(other, u64::saturating_add)
    }

    /// Returns the increase since an `earlier` total of the same entry, or `None` if it was reset.
    pub(crate) fn since(self, earlier: Requests) -> Option<Requests> {
        let delta = self.combine(earlier, u64::wrapping_sub);

        // Totals wrap, so a decrease shows up as an implausibly large increase.
        let was_reset = delta.requests.max(delta.errors) >= u64::MAX / 2;
        if was_reset { None } else { Some(delta) }
    }

    /// Returns the mean latency of successful requests, or `None` if callers don't report it.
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
    /// Records requests reported at `now`, a monotonic time.
    ///
    /// Once the table holds [`DEPENDENCIES_MAX`] entries, a new dependency replaces one from the
    /// reporter that has the most. It's ignored if `reporter` already has an equal share.
    pub fn record(
        &mut self,
        now: Duration,
        reporter: &str,
        source: &Source,
        service: &ServiceName,
        requests: Requests,
    ) {
        if now >= self.swept_at + LOAD_WINDOW {
            self.sweep(now);
        }
        if requests.requests == 0 {
            return;
        }

        let key = (source.clone(), service.clone());
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.record(now, requests);
            return;
        }

        if self.entries.len() >= DEPENDENCIES_MAX {
            let count = self.counts.get(reporter).copied().unwrap_or(0);
            if count >= DEPENDENCIES_MAX / self.counts.len().max(1) {
                return;
            }
            self.evict();
        }

        let count = self.counts.entry(reporter.into());
        let mut entry = DependencyTraffic {
            reporter: Arc::clone(count.key()),
            ..DependencyTraffic::default()
        };
        *count.or_default() += 1;
        entry.record(now, requests);
        self.entries.insert(key, entry);
    }

    /// Removes one dependency of the reporter that has the most.
    fn evict(&mut self) {
        let largest = self.counts.iter_mut().max_by_key(|(_, count)| **count);
        let Some((reporter, count)) = largest else {
            return;
        };

        let mut owned = self
            .entries
            .extract_if(|_, entry| entry.reporter == *reporter);
        if owned.next().is_some() {
            *count -= 1;
        }
    }

    /// Removes dependencies that haven't been reported for [`RETENTION`].
    fn sweep(&mut self, now: Duration) {
        self.swept_at = now;
        self.entries.retain(|_, entry| {
            let newest_slot = entry.window.back();
            let is_recent = newest_slot.is_some_and(|slot| slot.start + RETENTION > now);
            if !is_recent && let Some(count) = self.counts.get_mut(&entry.reporter) {
                *count -= 1;
            }
            is_recent
        });
        self.counts.retain(|_, count| *count > 0);
    }

    /// Returns the dependency totals to include in a poll response.
    ///
    /// Dependencies with a recent error are included regardless of `selection`.
    pub fn messages(&self, now: Duration, selection: Selection<'_>) -> Vec<DependencyTotals> {
        let callers: HashSet<&ServiceName> = match selection {
            Selection::CalledBy(callers) => callers.iter().collect(),
            Selection::AllRecent => HashSet::new(),
        };

        let mut messages = Vec::new();
        for ((source, service), entry) in &self.entries {
            let release = source.release.as_ref();
            let is_selected = match selection {
                Selection::CalledBy(_) => {
                    release.is_some_and(|caller| callers.contains(&caller.service))
                }
                Selection::AllRecent => entry.recent(now).requests > 0,
            };
            // Every poll scans the whole table, so avoid summing the windows of healthy entries.
            let has_errors = now < entry.errors_until && entry.recent(now).errors > 0;
            if !is_selected && !has_errors {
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
                recent: Some(entry.recent(now).to_message()),
            });
        }
        messages
    }
}

impl DependencyTraffic {
    fn record(&mut self, now: Duration, requests: Requests) {
        self.total = self.total.combine(requests, u64::wrapping_add);
        if requests.errors > 0 {
            self.errors_until = self.errors_until.max(now + LOAD_WINDOW);
        }

        self.window.retain(|slot| slot.start + LOAD_WINDOW > now);
        match self.window.back_mut() {
            Some(slot) if slot.start + SLOT_LENGTH > now => {
                slot.requests = slot.requests.merge(requests)
            }
            _ => self.window.push_back(Slot {
                start: now,
                requests,
            }),
        }
    }

    fn recent(&self, now: Duration) -> Requests {
        let recent = self
            .window
            .iter()
            .filter(|slot| slot.start + LOAD_WINDOW > now);
        recent.fold(Requests::default(), |sum, slot| sum.merge(slot.requests))
    }
}
