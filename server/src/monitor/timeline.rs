//! An in-memory log of each service's recent instance and alarm events.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use trimtab_proto::screens::v1alpha1::{self, TimelineEntry, TimelineKind};
use trimtab_registry::event::{Event, InstanceChangeKind};
use trimtab_registry::history::ChangeKind;
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::timestamp::Timestamp;

use crate::convert;

const ENTRIES_PER_SERVICE_MAX: usize = 100;

/// Maximum number of entries across all services. At the limit, the older half is dropped.
const ENTRIES_MAX: usize = 20_000;

#[derive(Debug, Default)]
pub struct Timeline {
    /// `false` while the replica replays its Raft log, because the original times of replayed
    /// events are unknown.
    is_recording: AtomicBool,
    entries: Mutex<Entries>,
    changes: AtomicU64,
    expired_leases: AtomicU64,
}

#[derive(Debug, Default)]
struct Entries {
    /// Each service's entries, oldest first.
    by_service: HashMap<ServiceName, VecDeque<Entry>>,
    len: usize,
    next_number: u64,
}

#[derive(Debug)]
struct Entry {
    /// A sequence number that orders entries across all services.
    number: u64,
    at: Timestamp,
    kind: TimelineKind,
    subject: Subject,
}

#[derive(Debug)]
enum Subject {
    Instance(InstanceId),
    Alarm(Box<str>),
}

impl Timeline {
    /// Starts recording events. Call this once the replica has caught up.
    pub(crate) fn start(&self) {
        self.is_recording.store(true, Ordering::Relaxed);
    }

    /// Returns a counter that increases with every change made by an operator or rollout.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Returns the number of leases that have expired since the replica caught up.
    pub(crate) fn expired_leases(&self) -> u64 {
        self.expired_leases.load(Ordering::Relaxed)
    }

    pub(crate) fn on_applied(&self, now: Timestamp, events: &[Event]) {
        if !self.is_recording.load(Ordering::Relaxed) {
            return;
        }

        let mut entries = self.entries.lock();
        let mut add = |service: &ServiceName, id: &InstanceId, kind| {
            entries.push(service, now, kind, Subject::Instance(id.clone()));
        };

        for event in events {
            match event {
                Event::LeaseSuspected { key, .. } => {
                    add(&key.service, &key.instance, TimelineKind::Suspect);
                }
                Event::LeaseRevived { key } => {
                    add(&key.service, &key.instance, TimelineKind::Revived);
                }
                Event::LeaseLeaving { key, leaving: true } => {
                    add(&key.service, &key.instance, TimelineKind::Draining);
                }
                Event::LeaseLeaving { key, .. } => {
                    add(&key.service, &key.instance, TimelineKind::Undrained);
                }
                Event::InstancesChanged(change) => {
                    let kind = match change.kind {
                        InstanceChangeKind::Registered => TimelineKind::Joined,
                        InstanceChangeKind::Deregistered(_)
                        | InstanceChangeKind::Expired
                        | InstanceChangeKind::AddressReused
                        | InstanceChangeKind::Revoked(_) => TimelineKind::Removed,
                    };
                    for instance in &change.instances {
                        add(&change.service, instance.id(), kind);
                    }
                    if change.kind == InstanceChangeKind::Expired {
                        let expired = change.instances.len() as u64;
                        self.expired_leases.fetch_add(expired, Ordering::Relaxed);
                    }
                }
                Event::RouteChanged(change) if change.kind != ChangeKind::Created => {
                    self.changes.fetch_add(1, Ordering::Relaxed);
                }
                Event::RouteChanged(..)
                | Event::LeaseGranted { .. }
                | Event::LeaseEnded { .. }
                | Event::AddressReused { .. }
                | Event::GroupRetiring { .. }
                | Event::ServiceChanged(..)
                | Event::ServiceEnded(..)
                | Event::ClusterChanged(..) => {}
            }
        }
    }

    /// Records that an alarm fired or resolved.
    pub(crate) fn add_alarm(
        &self,
        service: &ServiceName,
        now: Timestamp,
        kind: TimelineKind,
        message: &str,
    ) {
        let subject = Subject::Alarm(message.into());
        self.entries.lock().push(service, now, kind, subject);
    }

    pub(crate) fn for_service(&self, service: &ServiceName) -> v1alpha1::Timeline {
        let entries = self.entries.lock();
        let oldest_first = entries.by_service.get(service).into_iter().flatten();
        let newest_first = oldest_first.rev().map(|entry| TimelineEntry {
            at: Some(convert::timestamp(entry.at)),
            kind: entry.kind.into(),
            subject: match &entry.subject {
                Subject::Instance(id) => id.to_string(),
                Subject::Alarm(message) => message.to_string(),
            },
        });
        v1alpha1::Timeline {
            entries: newest_first.collect(),
        }
    }
}

impl Entries {
    fn push(&mut self, service: &ServiceName, at: Timestamp, kind: TimelineKind, subject: Subject) {
        if self.len == ENTRIES_MAX {
            self.drop_older_half();
        }

        let entries = self.by_service.entry(service.clone()).or_default();
        if entries.len() == ENTRIES_PER_SERVICE_MAX {
            entries.pop_front();
        } else {
            self.len += 1;
        }
        entries.push_back(Entry {
            number: self.next_number,
            at,
            kind,
            subject,
        });
        self.next_number += 1;
    }

    fn drop_older_half(&mut self) {
        let entries = self.by_service.values().flatten();
        let mut numbers: Vec<u64> = entries.map(|entry| entry.number).collect();
        let dropped = numbers.len() / 2;
        let (_, &mut first_kept, _) = numbers.select_nth_unstable(dropped);

        self.by_service.retain(|_, entries| {
            entries.retain(|entry| entry.number >= first_kept);
            entries.shrink_to_fit();
            !entries.is_empty()
        });
        self.len -= dropped;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_service_does_not_displace_others_and_the_total_is_bounded() {
        let timeline = Timeline::default();
        let name = |number: usize| ServiceName::parse(&format!("s{number}")).expect("valid");
        let add = |number, text: &str| {
            timeline.add_alarm(
                &name(number),
                Timestamp::from_millis(1),
                TimelineKind::AlarmFiring,
                text,
            );
        };
        add(0, "quiet");
        (0..2 * ENTRIES_MAX).for_each(|count| add(1, &count.to_string()));
        assert_eq!(timeline.for_service(&name(0)).entries.len(), 1);
        let busy = timeline.for_service(&name(1)).entries;
        assert_eq!((busy.len(), busy[0].subject.as_str()), (100, "39999"));

        let last = 3 * ENTRIES_MAX;
        (2..=last).for_each(|number| add(number, "many"));
        let kept = (0..=last).map(|number| timeline.for_service(&name(number)).entries.len());
        assert!((ENTRIES_MAX / 2..=ENTRIES_MAX).contains(&kept.sum::<usize>()));
        assert_eq!(timeline.for_service(&name(last)).entries.len(), 1);
    }
}
