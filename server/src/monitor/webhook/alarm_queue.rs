//! Decides which changes of alarms the webhook sends, and when (pure).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, Severity};
use trimtab_registry::timestamp::Timestamp;

use super::event::{self, Event};
use crate::monitor::alarm_tracker::{AlarmChange, AlarmKey, Change};
use crate::monitor::alarms::causes;

/// The time after the first failures by which the callers of all dependencies have reported. It
/// also covers two periods of the history of calls, which show whether an instance only seems
/// faulty because callers have ejected the others.
const ROOT_CAUSE_DELAY: Duration = Duration::from_millis(4_500);

/// A symptom ends within this time after its cause. Otherwise it is sent as an alarm of its own.
const SYMPTOM_GRACE: Duration = Duration::from_secs(20);

/// After an election, callers and sources need this time to reach the new leader and to show their
/// problems again.
const ELECTION_GRACE: Duration = Duration::from_secs(60);

/// A link imports the instances of a service within this time after `source allow`.
const LINK_STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of waiting events of one alarm. The limit is needed because an alarm can begin
/// and end again and again.
const QUEUED_MAX: usize = 8;

/// The changes of alarms on their way to the webhook. The key of each map is the subject of an
/// event.
#[derive(Default)]
pub(super) struct AlarmQueue {
    /// The changes that were not sent yet, the oldest first.
    waiting: BTreeMap<String, VecDeque<AlarmChange>>,
    /// The alarms whose begin was sent. The event for the end repeats the text of the begin, so
    /// that a receiver can match the two.
    sent: BTreeMap<String, Alarm>,
    /// The symptoms that are not sent, each with the last time at which its cause was sent and had
    /// not ended.
    suppressed: BTreeMap<String, Timestamp>,
    /// The alarms from before the election, each with the time until which its end is not certain.
    inherited: BTreeMap<String, Timestamp>,
}

/// What happens to the oldest event of a subject.
#[derive(Clone, Copy, PartialEq)]
enum Decision {
    Send,
    Wait,
    /// The event waits, and is dropped together with the next event, which undoes it.
    Suppress,
}

impl AlarmQueue {
    /// Adds a change, if its alarm needs a person. `has_all_traffic` says whether the group of the
    /// alarm has all weight now.
    pub(super) fn push(&mut self, changed: AlarmChange, has_all_traffic: bool) {
        let subject = event::alarm_subject(&changed.alarm);
        let should_notify = match changed.alarm.kind() {
            // The status can be from before this replica's election, so the alarm may be over
            // already.
            AlarmKind::NoLeader => false,
            // The rollout waits for a deploy job that has ended, and has no event for that.
            AlarmKind::CheckOverdue => true,
            // No call fails yet, so an operator would notice it only in the outage.
            AlarmKind::FailoverUnavailable => true,
            // A rollout or a deploy script watches a canary, but may have ended after the switch.
            // The end of such an alarm usually comes from a rollback, so the weight is gone then.
            AlarmKind::ReleaseHighErrorRate | AlarmKind::ReleaseHighLatency => match changed.change
            {
                Change::Resolved => self.is_firing(&subject),
                Change::AlreadyFiring | Change::Fired => has_all_traffic,
            },
            _ => changed.alarm.severity() == Severity::Critical,
        };
        if !should_notify {
            return;
        }

        if changed.change == Change::AlreadyFiring {
            self.inherited
                .insert(subject.clone(), changed.at.saturating_add(ELECTION_GRACE));
        }

        let queue = self.waiting.entry(subject).or_default();
        queue.push_back(changed);
        if queue.len() > QUEUED_MAX {
            // The two oldest events, a begin and an end, are dropped together, so that the rest
            // still alternates.
            queue.drain(..2);
        }
    }

    /// Whether the last event of a subject, sent or waiting, is a begin.
    fn is_firing(&self, subject: &str) -> bool {
        match self.waiting.get(subject).and_then(VecDeque::back) {
            Some(last) => last.change != Change::Resolved,
            None => self.sent.contains_key(subject),
        }
    }

    /// Takes the oldest event of each subject that is not `busy`. `current` has the alarms of the
    /// status at `status_at`. An alarm that is still raised is sent with its newest text.
    pub(super) fn pop_due<'a>(
        &mut self,
        status_at: Timestamp,
        current: impl Iterator<Item = &'a Alarm> + Clone,
        busy: &BTreeSet<String>,
    ) -> Vec<Event> {
        self.inherited.retain(|_, until| status_at < *until);
        let oldest: Vec<(String, AlarmChange)> = self
            .waiting
            .iter()
            .filter(|(subject, _)| !busy.contains(*subject))
            .filter_map(|(subject, queue)| Some((subject.clone(), queue.front()?.clone())))
            .collect();

        let mut events = Vec::new();
        for (subject, mut changed) in oldest {
            if changed.change != Change::Resolved {
                changed.alarm = newest(changed.alarm, current.clone());
            }

            let decision = if self.is_inhibited(&changed, current.clone()) {
                Decision::Suppress
            } else {
                self.decide(&subject, &changed, status_at)
            };

            let queue = self.waiting.entry(subject.clone()).or_default();
            if decision == Decision::Send {
                queue.pop_front();
                events.push(self.record(subject, changed, current.clone()));
            } else if decision == Decision::Suppress && queue.len() >= 2 {
                // The last leader may have sent the begin of an inherited alarm, so its end stays.
                let dropped = if changed.change == Change::AlreadyFiring {
                    1
                } else {
                    2
                };
                queue.drain(..dropped);
                self.suppressed.remove(&subject);
            }
        }

        self.waiting.retain(|_, queue| !queue.is_empty());
        events
    }

    /// Whether another current alarm of the same service makes this event redundant or false.
    fn is_inhibited<'a>(
        &self,
        changed: &AlarmChange,
        current: impl Iterator<Item = &'a Alarm>,
    ) -> bool {
        use AlarmKind::{
            FailedOver, GroupDown, HighErrorRate, ReleaseHighErrorRate, ReleaseHighLatency,
            ServiceDown,
        };

        let mut service_alarms = current.filter(|other| other.service == changed.alarm.service);
        match (changed.change, changed.alarm.kind()) {
            // An outage that takes another form has not ended. The receiver must first know that
            // form.
            (Change::Resolved, ServiceDown | FailedOver) => service_alarms.any(|other| {
                matches!(other.kind(), ServiceDown | FailedOver | GroupDown)
                    && !self.sent.contains_key(&event::alarm_subject(other))
            }),
            (Change::AlreadyFiring | Change::Fired, ReleaseHighErrorRate | ReleaseHighLatency) => {
                service_alarms.any(|other| other.kind() == HighErrorRate)
            }
            _ => false,
        }
    }

    fn decide(&mut self, subject: &str, changed: &AlarmChange, status_at: Timestamp) -> Decision {
        // Soon after an election, an alarm can seem to have ended only because its problem was not
        // reported to the new leader yet.
        if changed.change == Change::Resolved {
            return if self.inherited.contains_key(subject) {
                Decision::Suppress
            } else {
                Decision::Send
            };
        }

        // An incident is sent only once, so it must wait for the reports that show its cause and
        // its symptoms. Each caller reports once a second. The age is an absolute difference,
        // because the wall clock can go back.
        let age = status_at.abs_diff(changed.at);
        match changed.alarm.kind() {
            AlarmKind::HighErrorRate | AlarmKind::ServiceDown | AlarmKind::ReleaseHighErrorRate
                if age < ROOT_CAUSE_DELAY =>
            {
                Decision::Wait
            }
            AlarmKind::FailoverUnavailable if age < LINK_STARTUP_GRACE => Decision::Suppress,
            _ => self.decide_symptom(subject, &changed.alarm, status_at),
        }
    }

    /// Leaves a symptom out while its cause has been sent and has not ended.
    fn decide_symptom(&mut self, subject: &str, alarm: &Alarm, status_at: Timestamp) -> Decision {
        let is_cause = |other: &Alarm| {
            !alarm.likely_cause.is_empty()
                && other.service == alarm.likely_cause
                && causes::is_health_alarm(other)
        };

        // The cause was sent and has not ended, so the receiver already knows of the incident.
        if self.sent.values().any(is_cause) {
            self.suppressed.insert(subject.to_owned(), status_at);
            return Decision::Suppress;
        }

        // The cause may be about to be sent, so the symptom waits for that decision.
        let mut oldest = self.waiting.values().filter_map(VecDeque::front);
        if oldest
            .any(|other| is_cause(&other.alarm) && status_at.abs_diff(other.at) < SYMPTOM_GRACE)
        {
            return Decision::Wait;
        }

        // The cause has ended, was never sent, or is not named any more. A symptom that was left
        // out gets some time to end too, before it is sent as an alarm of its own.
        match self.suppressed.get(subject) {
            Some(covered) if status_at.abs_diff(*covered) < SYMPTOM_GRACE => Decision::Suppress,
            _ => Decision::Send,
        }
    }

    fn record<'a>(
        &mut self,
        subject: String,
        changed: AlarmChange,
        current: impl Iterator<Item = &'a Alarm>,
    ) -> Event {
        self.suppressed.remove(&subject);

        let alarm = if changed.change == Change::Resolved {
            self.sent.remove(&subject).unwrap_or(changed.alarm)
        } else {
            let alarm = with_advice(changed.alarm, current);
            self.sent.insert(subject, alarm.clone());
            alarm
        };
        event::from_alarm(changed.change, &alarm, changed.at)
    }
}

/// The alarm as it is now, or as it began if it has ended.
fn newest<'a>(alarm: Alarm, current: impl Iterator<Item = &'a Alarm>) -> Alarm {
    let key = AlarmKey::new(&alarm);
    let mut service_alarms = current.filter(|other| other.service == alarm.service);
    service_alarms
        .find(|other| AlarmKey::new(other) == key)
        .cloned()
        .unwrap_or(alarm)
}

/// An alarm leaves its advice to a lesser alarm that explains it. The webhook does not send the
/// lesser alarm, so its advice is added here.
fn with_advice<'a>(mut alarm: Alarm, mut current: impl Iterator<Item = &'a Alarm>) -> Alarm {
    if alarm.kind() == AlarmKind::HighErrorRate
        && alarm.action.is_none()
        && alarm.likely_cause.is_empty()
        && let Some(other) = current.find(|other| {
            let explains = matches!(
                other.kind(),
                AlarmKind::ReleaseHighErrorRate | AlarmKind::InstanceHighErrorRate
            );
            explains && other.service == alarm.service && other.action.is_some()
        })
    {
        alarm.details.insert(0, other.message.clone());
        alarm.advice.clone_from(&other.advice);
        alarm.action.clone_from(&other.action);
    }
    alarm
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(message: &str) -> Alarm {
        Alarm {
            kind: AlarmKind::HighErrorRate.into(),
            severity: Severity::Critical.into(),
            service: "shop".to_owned(),
            message: message.to_owned(),
            ..Alarm::default()
        }
    }

    fn changed(change: Change, at_ms: u64) -> AlarmChange {
        AlarmChange {
            change,
            alarm: failing("calls fail"),
            at: Timestamp::from_millis(at_ms),
        }
    }

    fn texts(queue: &mut AlarmQueue, status_ms: u64, current: &[Alarm]) -> Vec<String> {
        let events = queue.pop_due(
            Timestamp::from_millis(status_ms),
            current.iter(),
            &BTreeSet::new(),
        );
        events.into_iter().map(|event| event.message.text).collect()
    }

    #[test]
    fn alarm_about_failed_calls_waits_for_its_cause_also_after_an_election() {
        for begin in [Change::Fired, Change::AlreadyFiring] {
            let mut queue = AlarmQueue::default();
            queue.push(changed(begin, 1_000), true);
            assert_eq!(texts(&mut queue, 5_000, &[failing("calls fail")]), [""; 0]);
            let later = [failing("pay is the cause")];
            assert_eq!(
                texts(&mut queue, 6_000, &later),
                ["Alarm of shop: pay is the cause"]
            );
            assert_eq!(texts(&mut queue, 9_000, &later), [""; 0]);
            queue.push(changed(Change::Resolved, 64_000), true);
            assert_eq!(
                texts(&mut queue, 64_000, &[]),
                ["This alarm of shop has ended. It said: pay is the cause"]
            );
        }
    }

    fn symptom() -> Alarm {
        Alarm {
            service: "front".to_owned(),
            likely_cause: "shop".to_owned(),
            ..failing("its calls fail")
        }
    }

    /// A queue that has sent the cause of an incident, and has left out its symptom.
    fn after_one_page() -> AlarmQueue {
        let mut queue = AlarmQueue::default();
        queue.push(
            AlarmChange {
                alarm: symptom(),
                ..changed(Change::Fired, 0)
            },
            true,
        );
        queue.push(changed(Change::Fired, 2_000), true);

        let both = [failing("calls fail"), symptom()];
        assert_eq!(texts(&mut queue, 5_000, &both), [""; 0]);
        assert_eq!(
            texts(&mut queue, 7_000, &both),
            ["Alarm of shop: calls fail"]
        );
        assert_eq!(texts(&mut queue, 90_000, &both), [""; 0]);

        queue.push(changed(Change::Resolved, 95_000), true);
        assert_eq!(texts(&mut queue, 95_000, &[symptom()]).len(), 1);
        queue
    }

    #[test]
    fn incident_pages_once() {
        let mut queue = after_one_page();
        queue.push(
            AlarmChange {
                alarm: symptom(),
                ..changed(Change::Resolved, 100_000)
            },
            true,
        );
        assert_eq!(texts(&mut queue, 100_000, &[]), [""; 0]);
        assert_eq!(texts(&mut queue, 200_000, &[]), [""; 0]);
    }

    #[test]
    fn symptom_that_outlasts_its_cause_pages() {
        let mut queue = after_one_page();
        assert_eq!(
            texts(&mut queue, 120_000, &[symptom()]),
            ["Alarm of front: its calls fail"]
        );
    }

    #[test]
    fn symptom_that_no_longer_names_its_cause_pages() {
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Fired, 0), true);
        queue.push(change_of(Change::Fired, symptom(), 0), true);
        let mut both = [failing("calls fail"), symptom()];
        assert_eq!(texts(&mut queue, 5_000, &both).len(), 1);
        assert_eq!(texts(&mut queue, 6_000, &both), [""; 0]);

        both[1].likely_cause.clear();
        assert_eq!(
            texts(&mut queue, 30_000, &both),
            ["Alarm of front: its calls fail"]
        );
    }

    fn change_of(change: Change, alarm: Alarm, at_ms: u64) -> AlarmChange {
        AlarmChange {
            change,
            alarm,
            at: Timestamp::from_millis(at_ms),
        }
    }

    fn of_kind(kind: AlarmKind, severity: Severity) -> Alarm {
        Alarm {
            kind: kind.into(),
            severity: severity.into(),
            ..failing(kind.as_str_name())
        }
    }

    #[test]
    fn failover_does_not_end_while_the_service_is_still_down() {
        let failover = [of_kind(AlarmKind::FailedOver, Severity::Critical)];
        let mut queue = AlarmQueue::default();
        queue.push(change_of(Change::Fired, failover[0].clone(), 0), true);
        assert_eq!(texts(&mut queue, 0, &failover).len(), 1);

        queue.push(
            change_of(Change::Resolved, failover[0].clone(), 9_000),
            true,
        );
        let down = [of_kind(AlarmKind::GroupDown, Severity::Error)];
        assert_eq!(texts(&mut queue, 9_000, &down), [""; 0]);
        assert_eq!(texts(&mut queue, 20_000, &[]).len(), 1);
    }

    #[test]
    fn worse_release_pages_only_after_its_switch() {
        for kind in [
            AlarmKind::ReleaseHighErrorRate,
            AlarmKind::ReleaseHighLatency,
        ] {
            for has_all_traffic in [false, true] {
                let current = [of_kind(kind, Severity::Error)];
                let mut queue = AlarmQueue::default();
                queue.push(
                    change_of(Change::Fired, current[0].clone(), 0),
                    has_all_traffic,
                );
                assert_eq!(
                    texts(&mut queue, 5_000, &current).len(),
                    usize::from(has_all_traffic)
                );

                queue.push(
                    change_of(Change::Resolved, current[0].clone(), 9_000),
                    false,
                );
                assert_eq!(
                    texts(&mut queue, 9_000, &[]).len(),
                    usize::from(has_all_traffic)
                );
            }
        }
    }

    #[test]
    fn symptom_pages_if_its_cause_does_not() {
        let mut queue = AlarmQueue::default();
        queue.push(
            AlarmChange {
                alarm: symptom(),
                ..changed(Change::Fired, 0)
            },
            true,
        );
        assert_eq!(
            texts(&mut queue, 5_000, &[symptom()]),
            ["Alarm of front: its calls fail"]
        );
    }

    #[test]
    fn alarm_that_a_new_leader_loses_for_some_seconds_does_not_end() {
        let mut queue = AlarmQueue::default();
        let current = [failing("calls fail")];
        queue.push(changed(Change::AlreadyFiring, 0), true);
        assert_eq!(texts(&mut queue, 5_000, &current).len(), 1);

        queue.push(changed(Change::Resolved, 5_000), true);
        assert_eq!(texts(&mut queue, 7_000, &[]), [""; 0]);
        queue.push(changed(Change::Fired, 15_000), true);
        assert_eq!(texts(&mut queue, 15_000, &current), [""; 0]);
        assert_eq!(texts(&mut queue, 90_000, &current), [""; 0]);
    }

    #[test]
    fn alarm_that_ends_while_it_waits_is_sent_before_its_end() {
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Fired, 1_000), true);
        queue.push(changed(Change::Resolved, 2_000), true);
        assert_eq!(texts(&mut queue, 6_000, &[]), ["Alarm of shop: calls fail"]);
        assert_eq!(
            texts(&mut queue, 6_000, &[]),
            ["This alarm of shop has ended. It said: calls fail"]
        );
    }
}
