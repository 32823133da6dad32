//! Decides which changes of alarms the webhook sends, and when (pure).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use trimtab_proto::v1::{Alarm, AlarmKind, Severity};

use super::event::{self, Event};
use crate::monitor::alarm_tracker::{AlarmChange, AlarmKey, Change};

/// The time after the first failures by which the callers of all dependencies have reported.
const CAUSE_KNOWN_MS: u64 = 3_000;

/// The most events of one alarm that wait. An alarm can begin and end all the time.
const QUEUED_MAX: usize = 8;

/// The keys are the subjects of the events.
#[derive(Default)]
pub(super) struct AlarmQueue {
    waiting: BTreeMap<String, VecDeque<AlarmChange>>,
    /// The end of an alarm repeats what its begin has said, so that a receiver can match the two.
    sent: BTreeMap<String, Alarm>,
}

impl AlarmQueue {
    /// Adds a change, if its alarm needs a person.
    pub(super) fn push(&mut self, changed: AlarmChange) {
        let needs_person = match changed.alarm.kind() {
            // The status can be from before this replica's election.
            AlarmKind::NoLeader => false,
            // The rollout waits for a deploy job that has ended, and has no event for that.
            AlarmKind::CheckOverdue => true,
            _ => changed.alarm.severity() == Severity::Critical,
        };
        if needs_person {
            let queue = self
                .waiting
                .entry(event::subject_of_alarm(&changed.alarm))
                .or_default();
            queue.push_back(changed);
            queue.drain(..queue.len().saturating_sub(QUEUED_MAX));
        }
    }

    /// Takes the oldest event of each subject that is not `busy`. `current` has the alarms of the
    /// status at `status_ms`. An alarm that is still raised is sent with its newest text.
    pub(super) fn pop_due<'a>(
        &mut self,
        status_ms: u64,
        current: impl Iterator<Item = &'a Alarm> + Clone,
        busy: &BTreeSet<String>,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for (subject, queue) in &mut self.waiting {
            if !busy.contains(subject)
                && queue
                    .front()
                    .is_some_and(|oldest| is_due(oldest, status_ms))
                && let Some(AlarmChange {
                    change,
                    mut alarm,
                    at_ms,
                }) = queue.pop_front()
            {
                if change == Change::Ended {
                    alarm = self.sent.remove(subject).unwrap_or(alarm);
                } else {
                    let key = AlarmKey::of(&alarm);
                    let mut of_service = current
                        .clone()
                        .filter(|other| other.service == alarm.service);
                    let newest = of_service.find(|other| AlarmKey::of(other) == key).cloned();
                    alarm = with_advice(newest.unwrap_or(alarm), current.clone());
                    self.sent.insert(subject.clone(), alarm.clone());
                }
                events.push(event::of_alarm(change, &alarm, at_ms));
            }
        }
        self.waiting.retain(|_, queue| !queue.is_empty());
        events
    }
}

/// An alarm about failed calls is sent only once, so it must wait for the reports that show its
/// cause. Those come from other callers, each of which reports once a second.
fn is_due(changed: &AlarmChange, status_ms: u64) -> bool {
    let waits = changed.change != Change::Ended && changed.alarm.kind() == AlarmKind::CallsFail;
    // The wall clock can go back.
    !waits || status_ms.abs_diff(changed.at_ms) >= CAUSE_KNOWN_MS
}

/// An alarm leaves its advice to a lesser alarm that explains it. The webhook does not send that
/// one, so its advice is added here.
fn with_advice<'a>(mut alarm: Alarm, mut all: impl Iterator<Item = &'a Alarm>) -> Alarm {
    if alarm.kind() == AlarmKind::CallsFail
        && alarm.action.is_none()
        && let Some(other) = all.find(|other| {
            let explains = matches!(
                other.kind(),
                AlarmKind::ReleaseFails | AlarmKind::InstanceFails
            );
            explains && other.service == alarm.service && other.action.is_some()
        })
    {
        alarm.message = format!("{}. {}", alarm.message, other.message);
        (alarm.advice, alarm.action) = (other.advice.clone(), other.action.clone());
    }
    alarm
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(message: &str) -> Alarm {
        Alarm {
            kind: AlarmKind::CallsFail.into(),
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
            at_ms,
        }
    }

    fn texts(queue: &mut AlarmQueue, status_ms: u64, current: &[Alarm]) -> Vec<String> {
        let events = queue.pop_due(status_ms, current.iter(), &BTreeSet::new());
        events.into_iter().map(|event| event.message.text).collect()
    }

    #[test]
    fn alarm_about_failed_calls_waits_for_its_cause_also_after_an_election() {
        for begin in [Change::Began, Change::Found] {
            let mut queue = AlarmQueue::default();
            queue.push(changed(begin, 1_000));
            assert_eq!(texts(&mut queue, 2_000, &[failing("calls fail")]), [""; 0]);
            let later = [failing("pay is the cause")];
            assert_eq!(
                texts(&mut queue, 4_000, &later),
                ["Alarm of shop: pay is the cause"]
            );
            assert_eq!(texts(&mut queue, 9_000, &later), [""; 0]);
            queue.push(changed(Change::Ended, 14_000));
            assert_eq!(
                texts(&mut queue, 14_000, &[]),
                ["This alarm of shop has ended. It said: pay is the cause"]
            );
        }
    }

    #[test]
    fn alarm_that_ends_while_it_waits_is_sent_before_its_end() {
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Began, 1_000));
        queue.push(changed(Change::Ended, 2_000));
        assert_eq!(texts(&mut queue, 4_000, &[]), ["Alarm of shop: calls fail"]);
        assert_eq!(
            texts(&mut queue, 4_000, &[]),
            ["This alarm of shop has ended. It said: calls fail"]
        );
    }
}
