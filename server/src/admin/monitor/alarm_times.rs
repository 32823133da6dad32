//! Finds the alarms that began or ended between two surveys (pure).

use std::collections::BTreeMap;

use trimtab_proto::v1::{Alarm, DescribeResponse, TimelineKind};

use crate::convert;

/// Service, kind and group. The message is no part of it, because its numbers change.
type Key = (String, i32, String);

#[derive(Debug, Default)]
pub(super) struct AlarmTimes {
    /// `None` before the first survey.
    raised: Option<BTreeMap<Key, Raised>>,
}

#[derive(Debug)]
struct Raised {
    /// `None`: it began before the first survey.
    since_ms: Option<u64>,
    message: String,
}

impl AlarmTimes {
    /// Returns the service and the message of each alarm that began or ended.
    pub(super) fn update(
        &mut self,
        now_ms: u64,
        services: &[DescribeResponse],
    ) -> Vec<(String, TimelineKind, String)> {
        let since_ms = self.raised.is_some().then_some(now_ms);
        let mut before = self.raised.take().unwrap_or_default();
        let raised = self.raised.insert(BTreeMap::new());
        let mut changes = Vec::new();
        for DescribeResponse {
            service, alarms, ..
        } in services
        {
            for alarm in alarms {
                raised.entry(key(service, alarm)).or_insert_with_key(|key| {
                    before.remove(key).unwrap_or_else(|| {
                        let message = alarm.message.clone();
                        if since_ms.is_some() {
                            changes.push((
                                service.clone(),
                                TimelineKind::AlarmBegan,
                                message.clone(),
                            ));
                        }
                        Raised { since_ms, message }
                    })
                });
            }
        }
        for ((service, ..), ended) in before {
            changes.push((service, TimelineKind::AlarmEnded, ended.message));
        }
        changes
    }

    /// Sets `since` of the alarms that have none.
    pub(super) fn fill_in(&self, described: &mut DescribeResponse) {
        for alarm in &mut described.alarms {
            let seen = || {
                self.raised
                    .as_ref()?
                    .get(&key(&described.service, alarm))?
                    .since_ms
            };
            alarm.since = alarm.since.or_else(|| seen().map(convert::timestamp));
        }
    }
}

fn key(service: &str, alarm: &Alarm) -> Key {
    (service.to_owned(), alarm.kind, alarm.group.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pay(groups: &[&str], message: &str) -> [DescribeResponse; 1] {
        let alarms = groups.iter().map(|group| Alarm {
            group: (*group).to_owned(),
            message: format!("{group} {message}"),
            ..Alarm::default()
        });
        [DescribeResponse {
            service: "pay".to_owned(),
            alarms: alarms.collect(),
            ..DescribeResponse::default()
        }]
    }

    #[test]
    fn alarm_has_a_start_only_if_it_was_seen_to_begin() {
        let mut times = AlarmTimes::default();
        assert_eq!(times.update(1_000, &pay(&["v1"], "fails 5%")), []);
        let change = |kind, message: &str| [("pay".to_owned(), kind, message.to_owned())];
        let began = times.update(2_000, &pay(&["v1", "v2"], "fails 6%"));
        assert_eq!(began, change(TimelineKind::AlarmBegan, "v2 fails 6%"));
        let [mut both] = pay(&["v1", "v2"], "fails 7%");
        assert_eq!(times.update(3_000, std::slice::from_ref(&both)), []);
        times.fill_in(&mut both);
        let starts: Vec<_> = both.alarms.iter().map(|alarm| alarm.since).collect();
        assert_eq!(starts, [None, Some(convert::timestamp(2_000))]);
        let ended = times.update(4_000, &pay(&["v1"], "fails 8%"));
        assert_eq!(ended, change(TimelineKind::AlarmEnded, "v2 fails 6%"));
    }
}
