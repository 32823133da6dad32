//! Finds the alarms that have begun or ended since the last status (pure).
//!
//! Alarms are computed anew for each status and are not stored. A replica has one tracker, and
//! passes its changes to the timeline and to the webhook.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use trimtab_proto::v1::{Alarm, Severity};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::timestamp::Timestamp;

use crate::convert;

/// What makes two alarms the same one. The message is no part of it, because its numbers change.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct AlarmKey {
    service: String,
    kind: i32,
    group: String,
    replica_id: ReplicaId,
}

#[derive(Debug, Default)]
pub(crate) struct AlarmTracker {
    /// `None` before the first update.
    firing: Option<BTreeMap<AlarmKey, FiringAlarm>>,
}

#[derive(Debug)]
struct FiringAlarm {
    /// `None`: it began before the first update.
    since: Option<Timestamp>,
    /// The alarm as it was when it began.
    alarm: Alarm,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Change {
    /// The alarm was raised already at the first update, so its start is not known.
    AlreadyFiring,
    Fired,
    Resolved,
}

/// A change of an alarm, with the time of the status that showed it.
#[derive(Clone, Debug)]
pub(crate) struct AlarmChange {
    pub(crate) change: Change,
    pub(crate) alarm: Alarm,
    pub(crate) at: Timestamp,
}

impl AlarmKey {
    pub(crate) fn new(alarm: &Alarm) -> AlarmKey {
        // A critical alarm is about a whole service. It continues when it names another group.
        let is_per_group = alarm.severity() != Severity::Critical;
        AlarmKey {
            service: alarm.service.clone(),
            kind: alarm.kind,
            group: if is_per_group {
                alarm.group.clone()
            } else {
                String::new()
            },
            replica_id: ReplicaId(alarm.replica_id),
        }
    }
}

impl AlarmTracker {
    /// Takes all current alarms, and returns those that have changed.
    pub(crate) fn update<'a>(
        &mut self,
        now: Timestamp,
        alarms: impl IntoIterator<Item = &'a Alarm>,
    ) -> Vec<(Change, Alarm)> {
        let (new_change, since) = match self.firing {
            Some(_) => (Change::Fired, Some(now)),
            None => (Change::AlreadyFiring, None),
        };
        let mut before = self.firing.take().unwrap_or_default();
        let firing = self.firing.insert(BTreeMap::new());

        let mut changes = Vec::new();
        for alarm in alarms {
            let Entry::Vacant(entry) = firing.entry(AlarmKey::new(alarm)) else {
                continue;
            };
            if let Some(continued) = before.remove(entry.key()) {
                entry.insert(continued);
            } else {
                changes.push((new_change, alarm.clone()));
                entry.insert(FiringAlarm {
                    since,
                    alarm: alarm.clone(),
                });
            }
        }

        for resolved in before.into_values() {
            changes.push((Change::Resolved, resolved.alarm));
        }
        changes
    }

    /// The current alarms, as they were when they began.
    pub(crate) fn firing(&self) -> impl Iterator<Item = &Alarm> {
        self.firing
            .iter()
            .flatten()
            .map(|(_, firing)| &firing.alarm)
    }

    /// The current alarms of a service, each with its age. An unknown age is the highest one.
    pub(crate) fn firing_for(
        &self,
        service: &str,
        now: Timestamp,
    ) -> impl Iterator<Item = (&Alarm, Duration)> {
        let first = AlarmKey {
            service: service.to_owned(),
            ..AlarmKey::default()
        };
        self.firing
            .iter()
            .flat_map(move |firing| firing.range(first.clone()..))
            .take_while(move |(key, _)| key.service == service)
            .map(move |(_, firing)| {
                let since = firing.since.unwrap_or(Timestamp::UNIX_EPOCH);
                (&firing.alarm, now.saturating_duration_since(since))
            })
    }

    /// Sets `since` of the alarms that have none, if this tracker has seen them begin.
    pub(crate) fn add_start_times(&self, alarms: &mut [Alarm]) {
        for alarm in alarms {
            let seen = || self.firing.as_ref()?.get(&AlarmKey::new(alarm))?.since;
            alarm.since = alarm.since.or_else(|| seen().map(convert::timestamp));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarm(group: &str, message: &str) -> Alarm {
        Alarm {
            group: group.to_owned(),
            message: message.to_owned(),
            ..Alarm::default()
        }
    }

    #[test]
    fn alarm_has_a_start_only_if_it_was_seen_to_begin() {
        let mut tracker = AlarmTracker::default();
        let (v1, v2) = (alarm("v1", "fails 5%"), alarm("v2", "fails 6%"));
        assert_eq!(
            tracker.update(Timestamp::from_millis(1_000), [&v1]),
            [(Change::AlreadyFiring, v1.clone())]
        );
        assert_eq!(
            tracker.update(Timestamp::from_millis(2_000), [&v1, &v2]),
            [(Change::Fired, v2.clone())]
        );
        let mut both = [alarm("v1", "fails 7%"), alarm("v2", "fails 7%")];
        assert_eq!(tracker.update(Timestamp::from_millis(3_000), &both), []);
        tracker.add_start_times(&mut both);
        assert_eq!(
            both.map(|alarm| alarm.since),
            [
                None,
                Some(convert::timestamp(Timestamp::from_millis(2_000)))
            ]
        );
        assert_eq!(
            tracker.update(Timestamp::from_millis(4_000), [&v1]),
            [(Change::Resolved, v2)]
        );
    }

    #[test]
    fn outage_continues_when_its_alarm_names_another_group() {
        let outage = |group| Alarm {
            severity: Severity::Critical.into(),
            ..alarm(group, "all calls fail")
        };
        let mut tracker = AlarmTracker::default();
        tracker.update(Timestamp::from_millis(1_000), [&outage("v1")]);
        assert_eq!(
            tracker.update(Timestamp::from_millis(2_000), [&outage("v2")]),
            []
        );
    }
}
