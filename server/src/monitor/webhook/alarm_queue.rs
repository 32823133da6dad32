//! Decides which alarm transitions to send to the webhook, and when (pure).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, Severity};
use trimtab_registry::timestamp::Timestamp;

use super::event::{self, Event};
use crate::monitor::alarm_tracker::{AlarmChange, AlarmKey, Change};
use crate::monitor::alarms::causes;

/// How long to delay an alarm about failing requests, so that load reports can arrive and identify
/// the cause.
///
/// The delay also spans two load history periods. That's long enough to tell whether an instance
/// only looks faulty because callers ejected the other instances.
const ROOT_CAUSE_DELAY: Duration = Duration::from_millis(4_500);

/// A suppressed alarm gets its own notification if it's still firing this long after the alarm that
/// covered it resolves.
const SYMPTOM_GRACE: Duration = Duration::from_secs(20);

/// Time allowed after an election for callers and sources to reconnect and report their problems to
/// the new leader.
const ELECTION_GRACE: Duration = Duration::from_secs(60);

/// Time allowed for a link to import a service's instances after `source allow`.
const LINK_STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of queued events per alarm, which bounds the backlog from a flapping alarm.
const QUEUED_MAX: usize = 8;

/// Alarm transitions awaiting delivery. Every map is keyed by event subject.
#[derive(Default)]
pub(super) struct AlarmQueue {
    /// Unsent transitions, oldest first.
    waiting: BTreeMap<String, VecDeque<AlarmChange>>,
    /// Alarms whose firing event has been sent. The resolved event repeats the same text, so that
    /// receivers can match it to the firing event.
    sent: BTreeMap<String, Alarm>,
    /// Alarms that are suppressed because another alarm covers them. Each value is the last time
    /// that the other alarm was known to be firing.
    suppressed: BTreeMap<String, Timestamp>,
    /// Alarms that were already firing when this replica became the leader. Each value is the
    /// earliest time at which the alarm may be reported as resolved.
    inherited: BTreeMap<String, Timestamp>,
}

/// What to do with a subject's oldest event.
#[derive(Clone, Copy, PartialEq)]
enum Decision {
    Send,
    Wait,
    /// Hold the event. If the alarm returns to its previous state in the meantime, drop the event.
    Suppress,
}

impl AlarmQueue {
    /// Queues a transition if the alarm warrants a notification. `has_all_traffic` is whether the
    /// alarm's group currently has 100% of the weight.
    pub(super) fn push(&mut self, transition: AlarmChange, has_all_traffic: bool) {
        let subject = event::alarm_subject(&transition.alarm);
        let should_notify = match transition.alarm.kind() {
            // This replica is the leader, so a `NoLeader` alarm is probably left over from before
            // its election.
            AlarmKind::NoLeader => false,
            // A rollout can get stuck waiting for a deploy job that has exited. There's no rollout
            // event for that situation, so send the alarm.
            AlarmKind::CheckOverdue => true,
            // A broken failover causes no errors, so it would otherwise go unnoticed until an
            // outage.
            AlarmKind::FailoverUnavailable => true,
            // A canary is watched by its rollout or deploy script, so only send a firing event once
            // the release has all the traffic. The alarm usually resolves after a rollback has
            // moved the traffic away. The resolved event therefore ignores the weight, and is sent
            // whenever there was a firing event.
            AlarmKind::ReleaseHighErrorRate | AlarmKind::ReleaseHighLatency => {
                match transition.change {
                    Change::Resolved => self.is_firing(&subject),
                    Change::AlreadyFiring | Change::Fired => has_all_traffic,
                }
            }
            _ => transition.alarm.severity() == Severity::Critical,
        };
        if !should_notify {
            return;
        }

        if transition.change == Change::AlreadyFiring {
            self.inherited.insert(
                subject.clone(),
                transition.at.saturating_add(ELECTION_GRACE),
            );
        }

        let queue = self.waiting.entry(subject.clone()).or_default();
        queue.push_back(transition);
        if queue.len() > QUEUED_MAX {
            // Drop the two oldest events, so that firing and resolved events still alternate.
            queue.drain(..2);
            tracing::warn!(%subject, "webhook queue is full; dropping its two oldest events");
        }
    }

    /// Returns `true` if the subject's latest event, whether sent or queued, is a firing event.
    fn is_firing(&self, subject: &str) -> bool {
        match self.waiting.get(subject).and_then(VecDeque::back) {
            Some(last) => last.change != Change::Resolved,
            None => self.sent.contains_key(subject),
        }
    }

    /// Dequeues the next due event for each subject that isn't in `busy_subjects`.
    ///
    /// `current` holds the alarms firing at `status_at`, and supplies each alarm's latest text.
    pub(super) fn pop_due<'a>(
        &mut self,
        status_at: Timestamp,
        current: impl Iterator<Item = &'a Alarm> + Clone,
        busy_subjects: &BTreeSet<String>,
    ) -> Vec<Event> {
        self.inherited.retain(|_, until| status_at < *until);
        let oldest: Vec<(String, AlarmChange)> = self
            .waiting
            .iter()
            .filter(|(subject, _)| !busy_subjects.contains(*subject))
            .filter_map(|(subject, queue)| Some((subject.clone(), queue.front()?.clone())))
            .collect();

        let mut events = Vec::new();
        for (subject, mut transition) in oldest {
            if transition.change != Change::Resolved {
                transition.alarm = current_version(transition.alarm, current.clone());
            }

            let decision = if self.is_inhibited(&transition, current.clone()) {
                self.suppressed.insert(subject.clone(), status_at);
                Decision::Suppress
            } else {
                self.decide(&subject, &transition, status_at)
            };

            let queue = self.waiting.entry(subject.clone()).or_default();
            if decision == Decision::Send {
                queue.pop_front();
                events.push(self.mark_sent(subject, transition, current.clone()));
            } else if decision == Decision::Suppress && queue.len() >= 2 {
                // This transition was reversed by the next one while it was suppressed, so drop
                // both. The exception is an alarm that was already firing when this replica became
                // the leader. The previous leader may have sent its firing event, so keep the
                // resolved event.
                let dropped = if transition.change == Change::AlreadyFiring {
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

    /// Returns `true` if another alarm on the same service makes this event redundant or
    /// misleading.
    fn is_inhibited<'a>(
        &self,
        transition: &AlarmChange,
        current: impl Iterator<Item = &'a Alarm>,
    ) -> bool {
        use AlarmKind::{
            FailedOver, GroupDown, HighErrorRate, ReleaseHighErrorRate, ReleaseHighLatency,
            ServiceDown,
        };

        let mut service_alarms = current.filter(|other| other.service == transition.alarm.service);
        match (transition.change, transition.alarm.kind()) {
            // The outage may be continuing under a different alarm. Hold this resolved event until
            // the other alarm has been sent to the receiver.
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

    fn decide(
        &mut self,
        subject: &str,
        transition: &AlarmChange,
        status_at: Timestamp,
    ) -> Decision {
        // Just after an election, an alarm may appear resolved only because the new leader hasn't
        // heard about the problem yet.
        if transition.change == Change::Resolved {
            return if self.inherited.contains_key(subject) {
                Decision::Suppress
            } else {
                Decision::Send
            };
        }

        // Delay alarms about failing requests until load reports, which callers send every second,
        // show which service is the cause. The incident then produces one notification instead of
        // one per affected service. `abs_diff` guards against the wall clock going backward.
        let age = status_at.abs_diff(transition.at);
        match transition.alarm.kind() {
            AlarmKind::HighErrorRate | AlarmKind::ServiceDown | AlarmKind::ReleaseHighErrorRate
                if age < ROOT_CAUSE_DELAY =>
            {
                Decision::Wait
            }
            AlarmKind::FailoverUnavailable if age < LINK_STARTUP_GRACE => Decision::Suppress,
            _ => self.decide_symptom(subject, &transition.alarm, status_at),
        }
    }

    /// Decides whether to send an alarm that may be a symptom of another service's alarm. The
    /// symptom is suppressed if the other alarm has been sent and is still firing.
    fn decide_symptom(&mut self, subject: &str, alarm: &Alarm, status_at: Timestamp) -> Decision {
        let is_cause = |other: &Alarm| {
            !alarm.likely_cause.is_empty()
                && other.service == alarm.likely_cause
                && causes::is_health_alarm(other)
        };

        // The alarm for the cause has been sent, so the receiver already knows about this incident.
        if self.sent.values().any(is_cause) {
            self.suppressed.insert(subject.to_owned(), status_at);
            return Decision::Suppress;
        }

        // The alarm for the cause is still queued. Hold this alarm until it's clear whether the
        // cause will be sent.
        let mut oldest = self.waiting.values().filter_map(VecDeque::front);
        if oldest
            .any(|other| is_cause(&other.alarm) && status_at.abs_diff(other.at) < SYMPTOM_GRACE)
        {
            return Decision::Wait;
        }

        // No other notification covers this alarm now. If the alarm was suppressed earlier, give it
        // time to resolve before sending a separate notification.
        match self.suppressed.get(subject) {
            Some(cause_seen_at) if status_at.abs_diff(*cause_seen_at) < SYMPTOM_GRACE => {
                Decision::Suppress
            }
            _ => Decision::Send,
        }
    }

    fn mark_sent<'a>(
        &mut self,
        subject: String,
        transition: AlarmChange,
        current: impl Iterator<Item = &'a Alarm>,
    ) -> Event {
        self.suppressed.remove(&subject);

        let alarm = if transition.change == Change::Resolved {
            self.sent.remove(&subject).unwrap_or(transition.alarm)
        } else {
            let alarm = with_advice(transition.alarm, current);
            self.sent.insert(subject, alarm.clone());
            alarm
        };
        event::from_alarm(transition.change, &alarm, transition.at)
    }
}

/// Returns the current version of `alarm`, or `alarm` itself if it has resolved.
fn current_version<'a>(alarm: Alarm, current: impl Iterator<Item = &'a Alarm>) -> Alarm {
    let key = AlarmKey::new(&alarm);
    let mut service_alarms = current.filter(|other| other.service == alarm.service);
    service_alarms
        .find(|other| AlarmKey::new(other) == key)
        .cloned()
        .unwrap_or(alarm)
}

/// Adds advice to a service-wide error rate alarm. The advice is copied from a release or instance
/// alarm that explains the errors, because that more specific alarm isn't sent to the webhook.
fn with_advice<'a>(mut alarm: Alarm, mut current: impl Iterator<Item = &'a Alarm>) -> Alarm {
    let needs_advice = alarm.kind() == AlarmKind::HighErrorRate
        && alarm.action.is_none()
        && alarm.likely_cause.is_empty();
    if !needs_advice {
        return alarm;
    }

    let explanation = current.find(|candidate| {
        let is_more_specific = matches!(
            candidate.kind(),
            AlarmKind::ReleaseHighErrorRate | AlarmKind::InstanceHighErrorRate
        );
        is_more_specific && candidate.service == alarm.service && candidate.action.is_some()
    });
    if let Some(explanation) = explanation {
        alarm.details.insert(0, explanation.message.clone());
        alarm.advice.clone_from(&explanation.advice);
        alarm.action.clone_from(&explanation.action);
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
            alarm: failing("requests fail"),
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
    fn error_alarm_waits_for_cause_even_after_election() {
        for begin in [Change::Fired, Change::AlreadyFiring] {
            let mut queue = AlarmQueue::default();
            queue.push(changed(begin, 1_000), true);
            assert_eq!(
                texts(&mut queue, 5_000, &[failing("requests fail")]),
                [""; 0]
            );
            let later = [failing("pay is the cause")];
            assert_eq!(
                texts(&mut queue, 6_000, &later),
                ["Alarm firing for shop: pay is the cause"]
            );
            assert_eq!(texts(&mut queue, 9_000, &later), [""; 0]);
            queue.push(changed(Change::Resolved, 64_000), true);
            assert_eq!(
                texts(&mut queue, 64_000, &[]),
                ["Alarm resolved for shop (was: pay is the cause)"]
            );
        }
    }

    fn symptom() -> Alarm {
        Alarm {
            service: "front".to_owned(),
            likely_cause: "shop".to_owned(),
            ..failing("requests fail")
        }
    }

    /// Returns a queue in which an incident's cause has fired and resolved, and its symptom is
    /// still suppressed.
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

        let both = [failing("requests fail"), symptom()];
        assert_eq!(texts(&mut queue, 5_000, &both), [""; 0]);
        assert_eq!(
            texts(&mut queue, 7_000, &both),
            ["Alarm firing for shop: requests fail"]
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
            ["Alarm firing for front: requests fail"]
        );
    }

    #[test]
    fn symptom_that_no_longer_names_its_cause_pages() {
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Fired, 0), true);
        queue.push(change_of(Change::Fired, symptom(), 0), true);
        let mut both = [failing("requests fail"), symptom()];
        assert_eq!(texts(&mut queue, 5_000, &both).len(), 1);
        assert_eq!(texts(&mut queue, 6_000, &both), [""; 0]);

        both[1].likely_cause.clear();
        assert_eq!(
            texts(&mut queue, 30_000, &both),
            ["Alarm firing for front: requests fail"]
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
    fn release_alarm_does_not_page_after_the_service_recovers() {
        let release = of_kind(AlarmKind::ReleaseHighErrorRate, Severity::Error);
        let both = [failing("requests fail"), release.clone()];
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Fired, 0), true);
        queue.push(change_of(Change::Fired, release.clone(), 0), true);
        assert_eq!(texts(&mut queue, 5_000, &both).len(), 1);

        queue.push(changed(Change::Resolved, 10_000), true);
        queue.push(change_of(Change::Resolved, release, 10_000), false);
        assert_eq!(
            texts(&mut queue, 10_000, &[]),
            ["Alarm resolved for shop (was: requests fail)"]
        );
        assert_eq!(texts(&mut queue, 60_000, &[]), [""; 0]);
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
            ["Alarm firing for front: requests fail"]
        );
    }

    #[test]
    fn inherited_alarm_does_not_flap_after_election() {
        let mut queue = AlarmQueue::default();
        let current = [failing("requests fail")];
        queue.push(changed(Change::AlreadyFiring, 0), true);
        assert_eq!(texts(&mut queue, 5_000, &current).len(), 1);

        queue.push(changed(Change::Resolved, 5_000), true);
        assert_eq!(texts(&mut queue, 7_000, &[]), [""; 0]);
        queue.push(changed(Change::Fired, 15_000), true);
        assert_eq!(texts(&mut queue, 15_000, &current), [""; 0]);
        assert_eq!(texts(&mut queue, 90_000, &current), [""; 0]);
    }

    #[test]
    fn alarm_resolved_while_queued_sends_both_events_in_order() {
        let mut queue = AlarmQueue::default();
        queue.push(changed(Change::Fired, 1_000), true);
        queue.push(changed(Change::Resolved, 2_000), true);
        assert_eq!(
            texts(&mut queue, 6_000, &[]),
            ["Alarm firing for shop: requests fail"]
        );
        assert_eq!(
            texts(&mut queue, 6_000, &[]),
            ["Alarm resolved for shop (was: requests fail)"]
        );
    }
}
