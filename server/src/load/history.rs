//! The calls to each group in the last hour, from the totals of all replicas (pure).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::internal::v1::{CallTotals, LoadResponse};
use trimtab_proto::v1::{GroupCalls, LoadHistory, LoadPeriod};

use crate::convert;
use crate::load::group_load::Load;
use crate::load::totals;

const KEPT_FOR: Duration = Duration::from_secs(3_600);

const PERIOD_MIN: Duration = Duration::from_secs(2);

/// The rows of one hour, of 24 bytes each. With many groups the periods get longer.
const ROWS_MAX: u32 = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The wall clock at the last poll, in milliseconds.
    polled_ms: Option<u64>,
    /// The processes that answered the last poll, by replica.
    processes: HashMap<u64, u64>,
    /// The totals at the last poll, by replica.
    totals: BTreeMap<Arc<Group>, HashMap<u64, CallTotals>>,
    /// Oldest first.
    periods: VecDeque<Period>,
}

#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Group {
    service: String,
    name: String,
}

#[derive(Debug)]
struct Period {
    start_ms: u64,
    end_ms: u64,
    is_partial: bool,
    /// Sorted by group.
    rows: Box<[Row]>,
}

#[derive(Debug)]
struct Row {
    group: Arc<Group>,
    calls: u32,
    errors: u32,
    /// 0: not known.
    p50_micros: u32,
    p99_micros: u32,
}

impl History {
    /// The time until the next poll.
    pub(crate) fn period(&self) -> Duration {
        let groups = u32::try_from(self.totals.len()).unwrap_or(u32::MAX);
        PERIOD_MIN.max(KEPT_FOR * groups / ROWS_MAX)
    }

    /// Adds a poll of the replicas. `None`: a replica that may have callers did not answer.
    pub(crate) fn add(&mut self, now_ms: u64, answers: Vec<(u64, Option<LoadResponse>)>) {
        let processes = std::mem::take(&mut self.processes);
        let earlier = std::mem::take(&mut self.totals);
        let mut loads: BTreeMap<Arc<Group>, Load> = BTreeMap::new();
        let mut is_partial = false;
        for (replica, answer) in answers {
            let Some(answer) = answer else {
                is_partial = true;
                continue;
            };
            self.processes.insert(replica, answer.process_id);
            let is_comparable = processes.get(&replica) == Some(&answer.process_id);
            is_partial |= !is_comparable && !answer.totals.is_empty();
            for message in answer.totals {
                let group = Group {
                    service: message.service,
                    name: message.group,
                };
                let known = earlier.get_key_value(&group);
                let before = known.and_then(|(_, by_replica)| by_replica.get(&replica));
                let group = known.map_or_else(|| Arc::new(group), |(known, _)| Arc::clone(known));
                let later = message.totals.unwrap_or_default();
                // A group is new in the answers, or has begun again at 0 after a teardown.
                let before = before.filter(|before| before.calls <= later.calls);
                if let Some(before) = before.or(message.before_window.as_ref())
                    && is_comparable
                {
                    let load = loads.entry(Arc::clone(&group)).or_default();
                    *load = load.merge(totals::difference(&later, before));
                }
                self.totals.entry(group).or_default().insert(replica, later);
            }
        }
        let start_ms = self.polled_ms.replace(now_ms);
        // The wall clock can be set back.
        let kept_ms = now_ms.saturating_sub(KEPT_FOR.as_secs() * 1_000)..now_ms;
        self.periods
            .retain(|period| kept_ms.contains(&period.end_ms));
        if let Some(start_ms) = start_ms.filter(|start_ms| *start_ms < now_ms) {
            let called = loads.into_iter().filter(|(_, load)| load.calls > 0);
            self.periods.push_back(Period {
                start_ms,
                end_ms: now_ms,
                is_partial,
                rows: called.map(|(group, load)| Row::new(group, &load)).collect(),
            });
        }
    }

    /// The periods of a service that end after `after_ms`.
    pub(crate) fn of(&self, service: &str, after_ms: u64) -> LoadHistory {
        let first = (self.periods).partition_point(|period| period.end_ms <= after_ms);
        let periods = self.periods.range(first..).filter_map(|period| {
            let start = (period.rows).partition_point(|row| row.group.service.as_str() < service);
            let rows = period.rows[start..].iter();
            let rows = rows.take_while(|row| row.group.service == service);
            let groups: Vec<GroupCalls> = rows.map(Row::message).collect();
            let length = Duration::from_millis(period.end_ms - period.start_ms);
            (!groups.is_empty() || period.is_partial).then(|| LoadPeriod {
                at: Some(convert::timestamp(period.end_ms)),
                length: Some(convert::duration(length)),
                partial: period.is_partial,
                groups,
            })
        });
        let (oldest, newest) = (self.periods.front(), self.periods.back());
        LoadHistory {
            periods: periods.collect(),
            since: oldest.map(|period| convert::timestamp(period.start_ms)),
            until: newest.map(|period| convert::timestamp(period.end_ms)),
        }
    }
}

impl Row {
    fn new(group: Arc<Group>, load: &Load) -> Row {
        let narrow = |number: u128| u32::try_from(number).unwrap_or(u32::MAX);
        let micros = |share| {
            let latency = load.latencies.quantile(share);
            latency.map_or(0, |latency| narrow(latency.as_micros()).max(1))
        };
        Row {
            group,
            calls: narrow(load.calls.into()),
            errors: narrow(load.errors.into()),
            p50_micros: micros(0.5),
            p99_micros: micros(0.99),
        }
    }

    fn message(&self) -> GroupCalls {
        let latency = |micros: u32| {
            (micros > 0).then(|| convert::duration(Duration::from_micros(micros.into())))
        };
        GroupCalls {
            group: self.group.name.clone(),
            calls: self.calls,
            errors: self.errors,
            latency_p50: latency(self.p50_micros),
            latency_p99: latency(self.p99_micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::internal::v1::LoadTotals;

    use super::*;

    /// An answer in which each of the services had no calls before the window.
    fn answer(process_id: u64, services: usize, calls: u64) -> Option<LoadResponse> {
        let totals = (0..services).map(|number| LoadTotals {
            service: format!("s{number}"),
            group: "v1".to_owned(),
            totals: Some(CallTotals {
                calls,
                ..CallTotals::default()
            }),
            before_window: Some(CallTotals::default()),
            ..LoadTotals::default()
        });
        Some(LoadResponse {
            process_id,
            totals: totals.collect(),
            by_name: Vec::new(),
        })
    }

    #[test]
    fn calls_count_once_and_a_lost_replica_marks_its_periods() {
        let mut history = History::default();
        let polls = [
            (answer(7, 1, 1_000), answer(8, 0, 0)),
            (answer(7, 1, 1_010), answer(8, 1, 5)),
            (answer(7, 1, 1_020), None),
            (answer(7, 1, 1_030), answer(9, 1, 500)),
            (answer(7, 1, 1_030), answer(9, 1, 500)),
            (answer(7, 1, 1_040), answer(9, 1, 507)),
        ];
        for (second, (own, other)) in (1..).zip(polls) {
            history.add(second * 1_000, vec![(1, own), (2, other)]);
        }
        let calls = |after_ms| -> Vec<(u32, bool)> {
            let periods = history.of("s0", after_ms).periods.into_iter();
            periods
                .map(|period| (period.groups[0].calls, period.partial))
                .collect()
        };
        assert_eq!(calls(0), [(15, false), (10, true), (10, true), (17, false)]);
        assert_eq!(calls(4_000), [(17, false)]);
    }

    #[test]
    fn many_groups_get_longer_periods_and_old_periods_are_dropped() {
        let mut history = History::default();
        assert_eq!(history.period(), PERIOD_MIN);
        history.add(0, vec![(1, answer(7, 5_000, 1))]);
        assert_eq!(history.period(), Duration::from_secs(18));
        for minute in 1..=120 {
            history.add(minute * 60_000, vec![(1, answer(7, 1, 1 + minute))]);
        }
        assert_eq!(history.of("s0", 0).periods.len(), 61);
    }
}
