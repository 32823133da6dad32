//! Detects repeated registrations of an instance ID, a sign that two processes share it (pure).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use trimtab_registry::event::Event;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::timestamp::Timestamp;

/// How long a takeover is remembered.
const RETENTION: Duration = Duration::from_secs(60);

/// An instance ID that's re-registered this many times within [`RETENTION`] indicates a shared ID
/// or a crash loop.
const CONFLICT_THRESHOLD: usize = 3;

/// Maximum number of takeovers to remember.
const ENTRIES_MAX: usize = 10_000;

/// Registrations that replaced an instance with the same ID, oldest first.
#[derive(Debug, Default)]
pub(super) struct Takeovers(VecDeque<Takeover>);

#[derive(Debug)]
struct Takeover {
    at: Instant,
    key: LeaseKey,
}

impl Takeover {
    fn is_recent(&self, now: Instant) -> bool {
        now.duration_since(self.at) <= RETENTION
    }
}

impl Takeovers {
    /// Records the takeovers in `events`. A takeover appears as `LeaseEnded` immediately followed
    /// by `LeaseGranted` for the same ID.
    pub(super) fn on_applied(&mut self, now: Instant, wall_time: Timestamp, events: &[Event]) {
        // Skip old registrations that are replayed on startup, which would otherwise look like
        // recent takeovers.
        let is_old = |event: &Event| match event {
            Event::InstancesChanged(change) => {
                wall_time.saturating_duration_since(change.at) > RETENTION
            }
            _ => false,
        };
        let first_recent = events.iter().rposition(is_old).unwrap_or(0);

        for pair in events[first_recent..].windows(2) {
            if let [
                Event::LeaseEnded { key: old },
                Event::LeaseGranted { key, .. },
            ] = pair
                && old.instance == key.instance
                && old.service == key.service
            {
                self.0.push_back(Takeover {
                    at: now,
                    key: key.clone(),
                });
            }
        }

        while let Some(oldest) = self.0.front()
            && (!oldest.is_recent(now) || self.0.len() > ENTRIES_MAX)
        {
            self.0.pop_front();
        }
    }

    /// Returns the IDs in `service` with at least [`CONFLICT_THRESHOLD`] takeovers, and their
    /// counts.
    pub(super) fn contested_ids(
        &self,
        now: Instant,
        service: &ServiceName,
    ) -> Vec<(InstanceId, usize)> {
        let mut ids: Vec<&InstanceId> = self
            .0
            .iter()
            .filter(|takeover| takeover.is_recent(now) && takeover.key.service == *service)
            .map(|takeover| &takeover.key.instance)
            .collect();
        ids.sort_unstable();

        ids.chunk_by(|a, b| a == b)
            .filter(|repeats| repeats.len() >= CONFLICT_THRESHOLD)
            .map(|repeats| (repeats[0].clone(), repeats.len()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    #[test]
    fn id_registered_three_times_in_a_minute_is_contested() {
        let mut catalog = Catalog::default();
        let mut takeovers = Takeovers::default();
        let start = Instant::now();
        let mut register = |seconds: u64, id: &str| {
            let events = catalog.register("v1", id, "127.0.0.1:4000", "z1", 100);
            let now = start + Duration::from_secs(seconds);
            takeovers.on_applied(now, Timestamp::UNIX_EPOCH, &events);
            takeovers.contested_ids(now, &Catalog::name())
        };
        for (seconds, id) in [(0, "a"), (0, "b"), (5, "a"), (10, "a"), (10, "b")] {
            assert_eq!(register(seconds, id), []);
        }
        let a = InstanceId::parse("a").expect("an id");
        assert_eq!(register(15, "a"), [(a, 3)]);
        assert_eq!(
            register(66, "b"),
            [],
            "the first takeover should have aged out"
        );
    }
}
