//! One hour of cluster-wide traffic history per group, used for charts and rollout baselines.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use trimtab_proto::screens::v1alpha1::{GroupRequests, LoadHistory, LoadPeriod};
use trimtab_registry::name::GroupName;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::dormancy::Dormancy;
use crate::load::TargetGroup;
use crate::poll::{Cursor, Poll};
use crate::rate::Rate;
use crate::recent_history::RecentHistory;
use crate::service_load::ServiceLoad;
use crate::summary::Summary;

const RETENTION: Duration = Duration::from_secs(3_600);

const PERIOD_MIN: Duration = Duration::from_secs(2);

/// Maximum number of rows per hour, at 40 bytes each. Every poll adds a row per group, so polls
/// become less frequent as groups are added.
const ROWS_MAX: u32 = 1_000_000;

/// The last hour of traffic, with one period per poll.
#[derive(Debug, Default)]
pub struct History {
    /// Time of the last poll.
    last_poll_at: Option<Timestamp>,
    cursor: Cursor,
    /// Groups in the last poll, interned so that rows can share their names.
    groups: BTreeSet<Arc<GroupKey>>,
    /// Recorded periods, oldest first.
    periods: VecDeque<Period>,
    /// A more detailed history of the last 10 minutes.
    pub recent_history: RecentHistory,
    /// How long the services without instances have gone without requests.
    pub dormancy: Dormancy,
}

#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct GroupKey {
    service: String,
    target: TargetGroup,
}

#[derive(Debug)]
struct Period {
    start: Timestamp,
    end: Timestamp,
    is_partial: bool,
    /// One row per group that received traffic, sorted by group.
    rows: Box<[Row]>,
}

/// One group's traffic during one period. To save space, an unknown latency is stored as 0.
#[derive(Debug)]
struct Row {
    group: Arc<GroupKey>,

    // Rollout baselines use these fields, which cover only attempts routed by weight.
    requests: u32,
    errors: u32,
    client_faults: u32,
    mean_micros: u32,

    // Charts use these fields, which cover all requests, however they were routed.
    all_requests: u32,
    failed_requests: u32,
    p50_micros: u32,
    p99_micros: u32,
}

impl History {
    /// Returns how long to wait before the next poll.
    pub fn period(&self) -> Duration {
        let groups = u32::try_from(self.groups.len()).unwrap_or(u32::MAX);
        PERIOD_MIN.max(RETENTION * groups / ROWS_MAX)
    }

    /// Records a poll of all services, taken at `now`.
    pub fn record(&mut self, now: Timestamp, poll: &Poll, registry: &Registry) {
        let services: BTreeSet<&str> = poll.services().collect();
        let traffic = self
            .cursor
            .advance(poll, services.iter().copied())
            .unwrap_or_default();

        let earlier_groups = std::mem::take(&mut self.groups);
        let mut rows = Vec::new();
        self.recent_history.expire(now);
        for (service, load) in services.into_iter().zip(&traffic.services) {
            let start = self.last_poll_at.unwrap_or(now);
            let name = service.parse().ok();
            if let Some(service) = name.and_then(|name| registry.service(&name)) {
                self.recent_history.record(service, start..now, load);
            }

            for target in target_groups(load) {
                let group = GroupKey {
                    service: service.to_owned(),
                    target: target.clone(),
                };
                let group = earlier_groups
                    .get(&group)
                    .cloned()
                    .unwrap_or_else(|| Arc::new(group));
                self.groups.insert(Arc::clone(&group));

                let row = Row::new(group, load);
                if row.requests > 0 || row.all_requests > 0 {
                    rows.push(row);
                }
            }
        }

        let requested: HashSet<&str> = rows.iter().map(|row| row.group.service.as_str()).collect();
        self.dormancy.update(now, registry, &requested);

        // Drop periods in the future too, in case the wall clock was set back.
        let retained = now.saturating_sub(RETENTION)..now;
        self.periods.retain(|period| retained.contains(&period.end));

        if let Some(start) = self.last_poll_at.replace(now)
            && start < now
        {
            self.periods.push_back(Period {
                start,
                end: now,
                is_partial: traffic.is_partial,
                rows: rows.into(),
            });
        }
    }

    /// Returns per-minute summaries of the traffic to `groups` before `until`, newest first.
    ///
    /// Requests that found no instance are included. Idle minutes and the time before the first
    /// request are omitted.
    pub fn minutes(&self, service: &str, groups: &[GroupName], until: Timestamp) -> Vec<Summary> {
        let mut minutes: BTreeMap<u64, Summary> = BTreeMap::new();
        let periods = self
            .periods
            .iter()
            .skip_while(|period| period.rows_for(service).next().is_none())
            .take_while(|period| period.end <= until);
        for period in periods {
            let minutes_ago = until.saturating_duration_since(period.end).as_secs() / 60;
            let minute = minutes.entry(minutes_ago).or_default();
            minute.seconds += period.length().as_millis() as f64 / 1e3;

            let is_selected = |row: &&Row| {
                row.group
                    .target
                    .as_ref()
                    .is_none_or(|group| groups.contains(group))
            };
            for row in period.rows_for(service).filter(is_selected) {
                *minute = minute.merge(row.to_summary());
            }
        }

        minutes
            .into_values()
            .filter(|minute| minute.failures.requests > 0)
            .collect()
    }

    /// Returns the service's periods that ended later than `after`.
    pub fn for_service(&self, service: &str, after: Timestamp) -> LoadHistory {
        let timestamp = |at: Timestamp| SystemTime::from(at).into();
        let first = self.periods.partition_point(|period| period.end <= after);
        let periods = self.periods.range(first..).filter_map(|period| {
            let groups: Vec<GroupRequests> =
                period.rows_for(service).map(Row::to_message).collect();
            if groups.is_empty() && !period.is_partial {
                return None;
            }
            Some(LoadPeriod {
                at: Some(timestamp(period.end)),
                length: period.length().try_into().ok(),
                partial: period.is_partial,
                groups,
            })
        });

        let oldest = self.periods.front();
        let newest = self.periods.back();
        LoadHistory {
            periods: periods.collect(),
            since: oldest.map(|period| timestamp(period.start)),
            until: newest.map(|period| timestamp(period.end)),
        }
    }
}

/// Returns every group that has reported or scraped traffic in `load`.
fn target_groups(load: &ServiceLoad) -> BTreeSet<&TargetGroup> {
    load.groups
        .keys()
        .chain(load.routed_by_name.keys())
        .chain(load.scraped.keys())
        .collect()
}

impl Period {
    fn length(&self) -> Duration {
        self.end.saturating_duration_since(self.start)
    }

    fn rows_for(&self, service: &str) -> impl Iterator<Item = &Row> {
        let start = self
            .rows
            .partition_point(|row| row.group.service.as_str() < service);
        self.rows[start..]
            .iter()
            .take_while(move |row| row.group.service == service)
    }
}

impl Row {
    fn new(group: Arc<GroupKey>, load: &ServiceLoad) -> Row {
        let target = &group.target;
        let by_weight = load.groups.get(target).copied().unwrap_or_default();
        let by_name = load.routed_by_name.get(target).copied().unwrap_or_default();
        let display_load = match load.scraped.get(target) {
            Some(scraped) if scraped.requests > 0 => *scraped,
            _ => by_weight.merge(by_name),
        };

        let rate = Rate::from_requests(&display_load);
        let saturate = |number: u128| u32::try_from(number).unwrap_or(u32::MAX);
        let micros = |quantile| {
            let latency = display_load.latencies.quantile(quantile);
            latency.map_or(0, |latency| saturate(latency.as_micros()).max(1))
        };
        Row {
            group,
            requests: saturate(by_weight.requests.into()),
            errors: saturate(by_weight.errors.into()),
            client_faults: saturate(by_weight.client_faults().into()),
            mean_micros: by_weight
                .mean_latency()
                .map_or(0, |mean| saturate(mean.as_micros())),
            all_requests: saturate(rate.requests.into()),
            failed_requests: saturate(rate.faults.into()),
            p50_micros: micros(0.5),
            p99_micros: micros(0.99),
        }
    }

    fn to_summary(&self) -> Summary {
        let error_rate = Rate {
            requests: self.requests.into(),
            faults: self.errors.into(),
        };
        let mean = (self.mean_micros > 0).then(|| Duration::from_micros(self.mean_micros.into()));
        Summary::new(error_rate, self.client_faults.into(), mean)
    }

    fn to_message(&self) -> GroupRequests {
        let latency = |micros: u32| match micros {
            0 => None,
            _ => Duration::from_micros(micros.into()).try_into().ok(),
        };
        GroupRequests {
            group: self
                .group
                .target
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            requests: self.all_requests,
            errors: self.failed_requests,
            latency_p50: latency(self.p50_micros),
            latency_p99: latency(self.p99_micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::internal::v1::{LoadResponse, LoadTotals, RequestTotals, ServiceLoadTotals};
    use trimtab_registry::replica::ReplicaId;

    use super::*;

    /// Builds a poll response in which all requests fall within the recent window.
    fn response(process_id: u64, services: usize, requests: u64) -> Option<LoadResponse> {
        let totals = LoadTotals {
            group: "v1".to_owned(),
            totals: Some(RequestTotals {
                requests,
                ..RequestTotals::default()
            }),
            before_window: Some(RequestTotals::default()),
            ..LoadTotals::default()
        };
        let services = (0..services).map(|number| ServiceLoadTotals {
            service: format!("s{number}"),
            by_weight: vec![totals.clone()],
            by_name: Vec::new(),
        });
        Some(LoadResponse {
            process_id,
            services: services.collect(),
            ..LoadResponse::default()
        })
    }

    fn poll<const N: usize>(responses: [Option<LoadResponse>; N]) -> Poll {
        let mut poll = Poll::default();
        (1..)
            .zip(responses)
            .for_each(|(replica, response)| poll.record(ReplicaId(replica), response));
        poll
    }

    #[test]
    fn requests_count_once_and_missed_polls_mark_periods_partial() {
        let mut history = History::default();
        let polls = [
            (response(7, 1, 1_000), response(8, 0, 0)),
            (response(7, 1, 1_010), response(8, 1, 5)),
            (response(7, 1, 1_020), None),
            (response(7, 1, 1_030), response(9, 1, 500)),
            (response(7, 1, 1_030), response(9, 1, 500)),
            (response(7, 1, 1_040), response(9, 1, 507)),
        ];
        for (second, (own, other)) in (1..).zip(polls) {
            history.record(
                Timestamp::from_secs(second),
                &poll([own, other]),
                &Registry::new(),
            );
        }
        let requests = |after| -> Vec<(u32, bool)> {
            let periods = history.for_service("s0", after).periods.into_iter();
            periods
                .map(|period| (period.groups[0].requests, period.partial))
                .collect()
        };
        assert_eq!(
            requests(Timestamp::UNIX_EPOCH),
            [(15, false), (10, true), (10, true), (17, false)]
        );
        assert_eq!(requests(Timestamp::from_millis(4_000)), [(17, false)]);
    }

    #[test]
    fn many_groups_get_longer_periods_and_old_periods_are_dropped() {
        let mut history = History::default();
        assert_eq!(history.period(), PERIOD_MIN);
        for now in [0, 1].map(Timestamp::from_millis) {
            history.record(now, &poll([response(7, 5_000, 1)]), &Registry::new());
        }
        assert_eq!(history.period(), Duration::from_secs(18));
        for minute in 1..=120 {
            history.record(
                Timestamp::from_secs(minute * 60),
                &poll([response(7, 1, 1 + minute)]),
                &Registry::new(),
            );
        }
        assert_eq!(
            history
                .for_service("s0", Timestamp::UNIX_EPOCH)
                .periods
                .len(),
            61
        );
    }
}
