//! Tracks the streams that sources open to the leader.
//!
//! A source may have several streams for redundancy, but only the active one may write. A standby
//! takes over when the active stream closes or stops sending healthy heartbeats. A leader change
//! invalidates every stream.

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

/// How long the active stream may go without a healthy heartbeat (one that reports no problem)
/// before a standby can replace it.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The open streams for every source. Empty unless this replica is the leader.
#[derive(Debug, Default)]
pub struct SourceStreams(Mutex<Option<LeaderState>>);

#[derive(Debug)]
struct LeaderState {
    term: u64,
    /// When this replica became the leader.
    since: Instant,
    next_id: u64,
    sources: BTreeMap<SourceName, Source>,
}

#[derive(Debug, Default)]
struct Source {
    streams: BTreeMap<u64, Stream>,
    /// The ID of the stream that may write.
    active: Option<u64>,
    /// When any of the source's streams last sent a healthy heartbeat.
    healthy_at: Option<Instant>,
    /// Held while diffing and writing an instance set, so that a newly active stream sees all of
    /// its predecessor's writes.
    write_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct Stream {
    process: String,
    last_seen: Instant,
    healthy_at: Option<Instant>,
    /// The error in the latest heartbeat, or an empty string if the stream is healthy.
    problem: String,
    /// The watched namespaces.
    namespaces: BTreeMap<Namespace, NamespaceState>,
}

#[derive(Debug)]
enum NamespaceState {
    Synced,
    Unreadable(ReadFailure),
}

/// Why a stream cannot read a namespace, and since when.
#[derive(Clone, Debug)]
struct ReadFailure {
    problem: String,
    since: Instant,
}

#[derive(Clone, Debug)]
pub(crate) struct StreamKey {
    pub(crate) source: SourceName,
    pub(crate) term: u64,
    id: u64,
}

/// Whether a stream may write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StreamRole {
    Active,
    Standby,
}

/// Why a stream was closed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CloseReason {
    NotLeader,
    /// Another stream has taken over as the active one.
    Replaced,
}

impl SourceStreams {
    /// Invalidates the streams from earlier terms.
    pub(crate) fn on_role_changed(&self, now: Instant, status: &ConsensusStatus) {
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

    /// Adds a stream, initially as a standby.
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
        // An error just means that the stream was already removed.
        let _ = self.with_source(key, |source| source.streams.remove(&key.id));
    }

    /// Records a heartbeat and returns the stream's role. An empty `problem` means healthy.
    pub(crate) fn heartbeat(
        &self,
        now: Instant,
        key: &StreamKey,
        problem: String,
    ) -> Result<StreamRole, CloseReason> {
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
                source.try_take_over(now, key.id);
            }

            if source.active == Some(key.id) {
                StreamRole::Active
            } else {
                StreamRole::Standby
            }
        })
    }

    /// Records the namespaces that a stream watches. Each maps to its read error, or to an empty
    /// string if it is readable.
    pub(crate) fn set_namespaces(
        &self,
        now: Instant,
        key: &StreamKey,
        namespaces: BTreeMap<Namespace, String>,
    ) {
        // Ignore the error, which only means that the stream was closed. The stream's next request
        // will fail in the same way.
        let _ = self.with_source(key, |source| {
            let Some(stream) = source.streams.get_mut(&key.id) else {
                return;
            };

            let mut before = std::mem::take(&mut stream.namespaces);
            for (name, problem) in namespaces {
                // An ongoing failure keeps its start time, even if the message changes.
                let since = match before.remove(&name) {
                    Some(NamespaceState::Unreadable(failure)) => failure.since,
                    Some(NamespaceState::Synced) | None => now,
                };
                let state = if problem.is_empty() {
                    NamespaceState::Synced
                } else {
                    NamespaceState::Unreadable(ReadFailure { problem, since })
                };
                stream.namespaces.insert(name, state);
            }
        });
    }

    /// Returns `true` if the stream has a complete view of `namespace`. Only then may the stream
    /// remove that namespace's instances.
    pub(crate) fn is_synced(&self, key: &StreamKey, namespace: &Namespace) -> bool {
        let is_synced = |source: &mut Source| {
            source.streams.get(&key.id).is_some_and(|stream| {
                matches!(
                    stream.namespaces.get(namespace),
                    Some(NamespaceState::Synced)
                )
            })
        };
        self.with_source(key, is_synced).unwrap_or(false)
    }

    /// Returns the namespaces that the active stream can't read, plus any in `allowed` that it
    /// doesn't watch. Instance counts are left at zero.
    ///
    /// Returns `None` if there is no active stream or the stream itself is unhealthy.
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
        let unreadable = watched.iter().filter_map(|(name, state)| {
            let NamespaceState::Unreadable(failure) = state else {
                return None;
            };
            let ReadFailure { problem, since } = failure.clone();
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

    /// Returns the source's write lock, provided that the stream is active.
    ///
    /// Call this again after acquiring the lock, because the stream may have been replaced while
    /// waiting.
    pub(crate) fn write_lock(
        &self,
        key: &StreamKey,
    ) -> Result<Arc<tokio::sync::Mutex<()>>, CloseReason> {
        let lock = |source: &mut Source| {
            (source.active == Some(key.id)).then(|| Arc::clone(&source.write_lock))
        };
        self.with_source(key, lock)?.ok_or(CloseReason::Replaced)
    }

    /// Returns the status of each connected source and of `others`, with instance counts left at
    /// zero. Empty unless this replica is the leader.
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

    /// Calls `change` on the stream's source, or fails if the stream has been closed.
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
    /// Activates stream `id`, unless the active stream is still healthy.
    ///
    /// The replaced stream is closed, because a frozen process could resume and send outdated
    /// instance sets.
    fn try_take_over(&mut self, now: Instant, id: u64) {
        let active = self.active.and_then(|id| self.streams.get(&id));
        let healthy_at = active.and_then(|stream| stream.healthy_at);
        if healthy_at.is_some_and(|at| now.saturating_duration_since(at) < TAKEOVER_TIMEOUT) {
            return;
        }

        if let Some(replaced) = self.active.replace(id) {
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
            // Omit streams without a recent heartbeat, since their process may be frozen or gone.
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

        // The source works as long as one stream is healthy, so hide problems on the others.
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
            opened.expect("replica is the leader")
        }

        fn heartbeat(
            &self,
            second: u64,
            key: &StreamKey,
            problem: &str,
        ) -> Result<StreamRole, CloseReason> {
            (self.streams).heartbeat(self.at(second), key, problem.to_owned())
        }

        fn status(&self, second: u64) -> SourceStatus {
            let mut all = self.streams.statuses(self.at(second), [&name()]);
            all.remove(&name()).expect("replica is the leader")
        }
    }

    fn name() -> SourceName {
        SourceName::parse("prod").expect("valid")
    }

    #[test]
    fn unresponsive_stream_is_replaced_and_fenced() {
        let leader = Leader::new();
        let (a, b) = (leader.open("a"), leader.open("b"));
        assert_eq!(leader.heartbeat(0, &a, ""), Ok(StreamRole::Active));
        assert_eq!(leader.heartbeat(9, &b, ""), Ok(StreamRole::Standby));
        assert!(leader.streams.write_lock(&b).is_err());
        assert_eq!(leader.heartbeat(10, &b, ""), Ok(StreamRole::Active));
        assert_eq!(leader.heartbeat(11, &a, ""), Err(CloseReason::Replaced));
        leader.streams.close(&b);
        assert!(leader.streams.write_lock(&a).is_err());
        assert_eq!(
            leader.heartbeat(12, &leader.open("c"), ""),
            Ok(StreamRole::Active)
        );
    }

    #[test]
    fn unhealthy_stream_is_stale_and_cannot_take_over() {
        let leader = Leader::new();
        let (a, b) = (leader.open("a"), leader.open("b"));
        assert_eq!(leader.heartbeat(1, &a, ""), Ok(StreamRole::Active));
        assert_eq!(
            leader.heartbeat(40, &a, "no apiserver"),
            Ok(StreamRole::Active)
        );
        assert_eq!(
            leader.heartbeat(40, &b, "no apiserver"),
            Ok(StreamRole::Standby)
        );
        let status = leader.status(41);
        assert_eq!(status.stale_for.map(|time| time.seconds), Some(40));
        assert_eq!((&*status.active, &*status.problem), ("a", "no apiserver"));
        assert_eq!(leader.heartbeat(42, &b, ""), Ok(StreamRole::Active));
        assert_eq!(leader.status(42).problem, "");
    }

    #[test]
    fn streams_end_with_the_term() {
        let leader = Leader::new();
        let a = leader.open("a");
        assert_eq!(leader.heartbeat(0, &a, ""), Ok(StreamRole::Active));
        leader.streams.set_leader_term(leader.at(5), Some(2));
        let b = leader.open("b");
        assert_eq!(leader.heartbeat(6, &a, ""), Err(CloseReason::NotLeader));
        leader.streams.close(&a);
        assert_eq!(leader.heartbeat(6, &b, ""), Ok(StreamRole::Active));
    }
}
