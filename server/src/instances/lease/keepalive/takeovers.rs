//! Finds instance ids that are registered repeatedly: two processes may use the same id (pure).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use trimtab_registry::event::Event;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::timestamp::Timestamp;

/// How long a takeover is remembered.
const RETENTION: Duration = Duration::from_secs(60);

/// Minimum number of takeovers within [`RETENTION`] to report an id. Several processes use
/// such an id, or its process restarts repeatedly.
const CONFLICT_THRESHOLD: usize = 3;

/// Maximum number of takeovers that are remembered.
const ENTRIES_MAX: usize = 10_000;

/// Registrations that replaced an instance with the same id; the oldest first.
#[derive(Debug, Default)]
pub(super) struct Takeovers(VecDeque<(Instant, LeaseKey)>);

impl Takeovers {
    /// Finds takeovers in applied events. A registration that takes over an id ends the old lease
    /// just before its own lease begins.
    pub(super) fn applied(&mut self, now: Instant, wall_time: Timestamp, events: &[Event]) {
        // A replica that starts applies old registrations again. They would look like recent
        // takeovers, so the events before the last old change are skipped.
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
                self.0.push_back((now, key.clone()));
            }
        }

        while let Some((at, _)) = self.0.front()
            && (now.duration_since(*at) > RETENTION || self.0.len() > ENTRIES_MAX)
        {
            self.0.pop_front();
        }
    }

    /// The ids of a service with at least [`CONFLICT_THRESHOLD`] takeovers, each with their number.
    pub(super) fn contested(
        &self,
        now: Instant,
        service: &ServiceName,
    ) -> Vec<(InstanceId, usize)> {
        let is_recent = |at: &Instant| now.duration_since(*at) <= RETENTION;
        let mut taken: Vec<&InstanceId> = self
            .0
            .iter()
            .filter(|(at, key)| is_recent(at) && key.service == *service)
            .map(|(_, key)| &key.instance)
            .collect();
        taken.sort_unstable();

        taken
            .chunk_by(|a, b| a == b)
            .filter(|same| same.len() >= CONFLICT_THRESHOLD)
            .map(|same| (same[0].clone(), same.len()))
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
            takeovers.applied(now, Timestamp::UNIX_EPOCH, &events);
            takeovers.contested(now, &Catalog::name())
        };
        for (seconds, id) in [(0, "a"), (0, "b"), (5, "a"), (10, "a"), (10, "b")] {
            assert_eq!(register(seconds, id), []);
        }
        let a = InstanceId::parse("a").expect("an id");
        assert_eq!(register(15, "a"), [(a, 3)]);
        assert_eq!(register(66, "b"), [], "the first is forgotten");
    }
}
