//! The streams of sources on the leader, and which one of each source is active.

pub(crate) mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trimtab_proto::v1::{SourceStatus, StaleNamespace};
use trimtab_registry::source::{Namespace, SourceName};

use crate::convert;
use crate::raft::status::ConsensusStatus;

/// Another stream may replace the active one if that has sent no healthy heartbeat for this time. A
/// heartbeat is healthy if it reports no problem.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The streams of all sources. Empty on a replica that does not lead.
#[derive(Debug, Default)]
pub struct SourceStreams(Mutex<Option<LeaderState>>);

#[derive(Debug)]
struct LeaderState {
    term: u64,
    since: Instant,
    next_id: u64,
    sources: BTreeMap<SourceName, Source>,
}

#[derive(Debug, Default)]
struct Source {
    streams: BTreeMap<u64, Stream>,
    active: Option<u64>,
    /// The time of the last healthy heartbeat on any stream of the source.
    healthy_at: Option<Instant>,
    /// Held while a set is compared and written. So a new active stream sees all writes of the
    /// stream that it replaces.
    write_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct Stream {
    process: String,
    last_seen: Instant,
    healthy_at: Option<Instant>,
    problem: String,
    /// The watched namespaces. The value is `None` if the stream can read the namespace.
    namespaces: BTreeMap<Namespace, Option<ReadFailure>>,
}

/// Why a stream cannot read a namespace, and since when.
#[derive(Clone, Debug)]
struct ReadFailure {
    problem: String,
    since: Instant,
}

/// Identifies a stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamKey {
    pub(crate) source: SourceName,
    pub(crate) term: u64,
    id: u64,
}

/// Why a stream has ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CloseReason {
    NotLeader,
    /// Another stream has become active in its place.
    Replaced,
}

impl SourceStreams {
    /// Ends all streams of an earlier term.
    pub(crate) fn role_changed(&self, now: Instant, status: &ConsensusStatus) {
        let term = (status.is_leader() && status.is_caught_up_leader).then_some(status.term);
        self.set_leader_term(now, term);
    }

    fn set_leader_term(&self, now: Instant, term: Option<u64>) {
        let mut leader_state = self.0.lock();
        if leader_state.as_ref().map(|leader_state| leader_state.term) != term {
            *leader_state = term.map(|term| LeaderState {
                term,
                since: now,
                next_id: 0,
                sources: BTreeMap::new(),
            });
        }
    }

    /// Adds a stream that is not active yet.
    pub(crate) fn open(
        &self,
        now: Instant,
        source: SourceName,
        process: String,
    ) -> Result<StreamKey, CloseReason> {
        let mut leader_state = self.0.lock();
        let leader_state = leader_state.as_mut().ok_or(CloseReason::NotLeader)?;
        leader_state.next_id += 1;
        let id = leader_state.next_id;

        let stream = Stream {
            process,
            last_seen: now,
            healthy_at: None,
            problem: String::new(),
            namespaces: BTreeMap::new(),
        };
        let streams = &mut leader_state
            .sources
            .entry(source.clone())
            .or_default()
            .streams;
        streams.insert(id, stream);
        Ok(StreamKey {
            source,
            term: leader_state.term,
            id,
        })
    }

    pub(crate) fn close(&self, key: &StreamKey) {
        // The error is ignored: a stream that has ended is not in the table any more.
        let _ = self.with_source(key, |source| source.streams.remove(&key.id));
    }

    /// Records a heartbeat. `problem` is empty if there is none. Returns whether the stream is
    /// active.
    pub(crate) fn heartbeat(
        &self,
        now: Instant,
        key: &StreamKey,
        problem: String,
    ) -> Result<bool, CloseReason> {
        self.with_source(key, |source| {
            let is_healthy = problem.is_empty();
            if let Some(stream) = source.streams.get_mut(&key.id) {
                stream.last_seen = now;
                if is_healthy {
                    stream.healthy_at = Some(now);
                }
                stream.problem = problem;
            }
            if is_healthy {
                source.healthy_at = Some(now);
                source.take_over(now, key.id);
            }
            source.active == Some(key.id)
        })
    }

    /// Records the watched namespaces, each with its problem or an empty text.
    pub(crate) fn set_namespaces(
        &self,
        now: Instant,
        key: &StreamKey,
        namespaces: BTreeMap<Namespace, String>,
    ) {
        // The error is ignored: a stream that has ended learns that from its next request, which
        // fails.
        let _ = self.with_source(key, |source| {
            let Some(stream) = source.streams.get_mut(&key.id) else {
                return;
            };

            let mut before = std::mem::take(&mut stream.namespaces);
            for (name, problem) in namespaces {
                // A failure that goes on keeps its start time, even if its text changes.
                let since = match before.remove(&name) {
                    Some(Some(failure)) => failure.since,
                    _ => now,
                };
                let failure = (!problem.is_empty()).then_some(ReadFailure { problem, since });
                stream.namespaces.insert(name, failure);
            }
        });
    }

    /// Whether a stream knows all instances of a namespace. Only then may the stream remove
    /// instances of that namespace.
    pub(crate) fn is_synced(&self, key: &StreamKey, namespace: &Namespace) -> bool {
        let is_synced = |source: &mut Source| {
            source
                .streams
                .get(&key.id)
                .is_some_and(|stream| matches!(stream.namespaces.get(namespace), Some(None)))
        };
        self.with_source(key, is_synced).unwrap_or(false)
    }

    /// The namespaces that the active stream cannot read, and the `allowed` namespaces that it does
    /// not watch. Their instances are not counted here. `None` if there is no active stream, or if
    /// that stream has a problem as a whole.
    pub(crate) fn stale_namespaces(
        &self,
        now: Instant,
        name: &SourceName,
        allowed: BTreeSet<&Namespace>,
    ) -> Option<Vec<StaleNamespace>> {
        let leader_state = self.0.lock();
        let source = leader_state.as_ref()?.sources.get(name)?;
        let active = source.streams.get(&source.active?)?;
        if !active.problem.is_empty() {
            return None;
        }

        let watched = &active.namespaces;
        let namespace_entry = |name: &Namespace| StaleNamespace {
            name: name.to_string(),
            ..StaleNamespace::default()
        };
        let unreadable = watched.iter().filter_map(|(name, failure)| {
            let ReadFailure { problem, since } = failure.clone()?;
            Some(StaleNamespace {
                problem,
                stale_for: Some(convert::duration(now.saturating_duration_since(since))),
                ..namespace_entry(name)
            })
        });
        let unwatched = allowed
            .into_iter()
            .filter(|name| !watched.contains_key(*name));
        Some(unreadable.chain(unwatched.map(namespace_entry)).collect())
    }

    /// The lock for writes, if the stream is active. The stream can be replaced while it waits for
    /// the lock, so call this again when the lock is held.
    pub(crate) fn write_lock(
        &self,
        key: &StreamKey,
    ) -> Result<Arc<tokio::sync::Mutex<()>>, CloseReason> {
        let lock = |source: &mut Source| {
            (source.active == Some(key.id)).then(|| Arc::clone(&source.write_lock))
        };
        self.with_source(key, lock)?.ok_or(CloseReason::Replaced)
    }

    /// The status of the connected sources and of `others`, without their instances. Empty on a
    /// replica that does not lead.
    pub(crate) fn statuses<'a>(
        &self,
        now: Instant,
        others: impl IntoIterator<Item = &'a SourceName>,
    ) -> BTreeMap<SourceName, SourceStatus> {
        let leader_state = self.0.lock();
        let Some(leader_state) = leader_state.as_ref() else {
            return BTreeMap::new();
        };

        let connected = leader_state
            .sources
            .iter()
            .filter(|(_, source)| !source.streams.is_empty())
            .map(|(name, _)| name.clone());
        let status = |name: SourceName| {
            let status = match leader_state.sources.get(&name) {
                Some(source) => source.status(now, leader_state.since, &name),
                None => Source::default().status(now, leader_state.since, &name),
            };
            (name, status)
        };
        connected
            .chain(others.into_iter().cloned())
            .map(status)
            .collect()
    }

    /// Calls `change` with the source of a stream, unless that stream has ended.
    fn with_source<T>(
        &self,
        key: &StreamKey,
        change: impl FnOnce(&mut Source) -> T,
    ) -> Result<T, CloseReason> {
        let mut leader_state = self.0.lock();
        let leader_state = leader_state
            .as_mut()
            .filter(|leader_state| leader_state.term == key.term)
            .ok_or(CloseReason::NotLeader)?;

        match leader_state.sources.get_mut(&key.source) {
            Some(source) if source.streams.contains_key(&key.id) => Ok(change(source)),
            _ => Err(CloseReason::Replaced),
        }
    }
}

impl Source {
    /// Makes a healthy stream active, unless the active stream is healthy too. The replaced stream
    /// ends, because its process may be frozen, and may send old sets when it runs again.
    fn take_over(&mut self, now: Instant, id: u64) {
        let active = self.active.and_then(|id| self.streams.get(&id));
        let healthy_at = active.and_then(|stream| stream.healthy_at);
        if healthy_at.is_none_or(|at| now.saturating_duration_since(at) >= TAKEOVER_TIMEOUT)
            && let Some(replaced) = self.active.replace(id)
        {
            self.streams.remove(&replaced);
        }
    }

    fn status(&self, now: Instant, leader_since: Instant, name: &SourceName) -> SourceStatus {
        let age = |at: Instant| now.saturating_duration_since(at);
        let stale_since = self.healthy_at.unwrap_or(leader_since);
        let mut status = SourceStatus {
            name: name.to_string(),
            stale_for: Some(convert::duration(age(stale_since))),
            ..SourceStatus::default()
        };

        let mut is_healthy = false;
        for (id, stream) in &self.streams {
            // The process of a stream without recent heartbeats may be frozen or gone, so the
            // stream is not shown.
            if age(stream.last_seen) >= TAKEOVER_TIMEOUT {
                continue;
            }
            if self.active == Some(*id) {
                status.active.clone_from(&stream.process);
            } else {
                status.standby.push(stream.process.clone());
            }
            if stream.problem.is_empty() {
                is_healthy |= stream.healthy_at.is_some();
            } else {
                status.problem.clone_from(&stream.problem);
            }
        }

        // One healthy stream is enough, so the problems of the others are not shown.
        if is_healthy {
            status.problem.clear();
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Leader {
        streams: SourceStreams,
        started: Instant,
    }

    impl Leader {
        fn new() -> Leader {
            let (streams, started) = (SourceStreams::default(), Instant::now());
            streams.set_leader_term(started, Some(1));
            Leader { streams, started }
        }

        fn at(&self, second: u64) -> Instant {
            self.started + Duration::from_secs(second)
        }

        fn open(&self, process: &str) -> StreamKey {
            let opened = self.streams.open(self.started, name(), process.to_owned());
            opened.expect("it leads")
        }

        fn heartbeat(
            &self,
            second: u64,
            key: &StreamKey,
            problem: &str,
        ) -> Result<bool, CloseReason> {
            (self.streams).heartbeat(self.at(second), key, problem.to_owned())
        }

        fn status(&self, second: u64) -> SourceStatus {
            let mut all = self.streams.statuses(self.at(second), [&name()]);
            all.remove(&name()).expect("it leads")
        }
    }

    fn name() -> SourceName {
        SourceName::parse("prod").expect("valid")
    }

    #[test]
    fn silent_stream_is_replaced_and_cannot_write_again() {
        let leader = Leader::new();
        let (a, b) = (leader.open("a"), leader.open("b"));
        assert_eq!(leader.heartbeat(0, &a, ""), Ok(true));
        assert_eq!(leader.heartbeat(9, &b, ""), Ok(false));
        assert!(leader.streams.write_lock(&b).is_err());
        assert_eq!(leader.heartbeat(10, &b, ""), Ok(true));
        assert_eq!(leader.heartbeat(11, &a, ""), Err(CloseReason::Replaced));
        leader.streams.close(&b);
        assert!(leader.streams.write_lock(&a).is_err());
        assert_eq!(leader.heartbeat(12, &leader.open("c"), ""), Ok(true));
    }

    #[test]
    fn stream_with_a_problem_does_not_become_active_and_counts_as_silent() {
        let leader = Leader::new();
        let (a, b) = (leader.open("a"), leader.open("b"));
        assert_eq!(leader.heartbeat(1, &a, ""), Ok(true));
        assert_eq!(leader.heartbeat(40, &a, "no apiserver"), Ok(true));
        assert_eq!(leader.heartbeat(40, &b, "no apiserver"), Ok(false));
        let status = leader.status(41);
        assert_eq!(status.stale_for.map(|time| time.seconds), Some(40));
        assert_eq!((&*status.active, &*status.problem), ("a", "no apiserver"));
        assert_eq!(leader.heartbeat(42, &b, ""), Ok(true));
        assert_eq!(leader.status(42).problem, "");
    }

    #[test]
    fn streams_end_with_the_term() {
        let leader = Leader::new();
        let a = leader.open("a");
        assert_eq!(leader.heartbeat(0, &a, ""), Ok(true));
        leader.streams.set_leader_term(leader.at(5), Some(2));
        let b = leader.open("b");
        assert_eq!(leader.heartbeat(6, &a, ""), Err(CloseReason::NotLeader));
        leader.streams.close(&a);
        assert_eq!(leader.heartbeat(6, &b, ""), Ok(true));
    }
}
