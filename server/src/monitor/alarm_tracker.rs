//! Detects which alarms have fired or resolved since the previous status (pure).
//!
//! Alarms are recomputed for every status, so each replica keeps a tracker to derive the
//! transitions for its timeline and webhook.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use trimtab_proto::v1::{Alarm, Severity};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::timestamp::Timestamp;

use crate::convert;

/// Identifies an alarm across updates. The message is excluded because its numbers keep changing.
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
    /// When the alarm fired, or `None` if it was already firing at the first update.
    since: Option<Timestamp>,
    /// The alarm as first observed.
    alarm: Alarm,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Change {
    /// The alarm was firing at the first update, so its start time is unknown.
    AlreadyFiring,
    Fired,
    Resolved,
}

/// An alarm transition and the time it was observed.
#[derive(Clone, Debug)]
pub(crate) struct AlarmChange {
    pub(crate) change: Change,
    pub(crate) alarm: Alarm,
    pub(crate) at: Timestamp,
}

impl AlarmKey {
    pub(crate) fn new(alarm: &Alarm) -> AlarmKey {
        // A critical alarm applies to the whole service. Leave the group out of its key, so that it
        // remains the same alarm when the affected group changes.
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
    /// Replaces the set of firing alarms and returns the transitions.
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

    /// Returns the firing alarms, as first observed.
    pub(crate) fn firing(&self) -> impl Iterator<Item = &Alarm> {
        self.firing
            .iter()
            .flatten()
            .map(|(_, firing)| &firing.alarm)
    }

    /// Returns a service's firing alarms and their ages. Unknown start times are treated as the
    /// Unix epoch.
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

    /// Fills in each alarm's missing `since` field, if this tracker recorded when the alarm
    /// started.
    pub(crate) fn add_start_times(&self, alarms: &mut [Alarm]) {
        for alarm in alarms {
            let fired_at = || self.firing.as_ref()?.get(&AlarmKey::new(alarm))?.since;
            alarm.since = alarm.since.or_else(|| fired_at().map(convert::timestamp));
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
    fn start_time_is_only_set_for_alarms_seen_firing() {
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
            ..alarm(group, "all requests fail")
        };
        let mut tracker = AlarmTracker::default();
        tracker.update(Timestamp::from_millis(1_000), [&outage("v1")]);
        assert_eq!(
            tracker.update(Timestamp::from_millis(2_000), [&outage("v2")]),
            []
        );
    }
}
