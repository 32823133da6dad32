//! The client's side of a watch stream.
//!
//! The owner of the stream sends what [`WatchProtocol::next_request`] returns, passes in each
//! response, and calls [`WatchProtocol::on_timeout`] at [`WatchProtocol::next_timeout`]. Times
//! count from the opening of the stream.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, RngExt};
use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;
use wire::watch_response::Kind as Response;

pub use self::load_reports::final_report;
use self::load_reports::{report_interval, requests_in_flight};
use crate::caller_info::CallerInfo;
use crate::watch::subscriptions::{
    SUBSCRIPTIONS_MAX, Source, SubscriberId, Subscriptions, ViewState, WatchedService,
};

mod load_reports;
mod updates;

/// The time for a replica to accept the stream and to send its welcome.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of unsent messages. It is enough for a subscription and an ack for each
/// service.
const OUTBOX_MAX: usize = 4 * SUBSCRIPTIONS_MAX;

/// The maximum age of a stream. Then the caller moves to another replica.
const STREAM_AGE_MAX: Duration = Duration::from_secs(20 * 60);

/// How long to use a replica without a leader before the other replicas are tried again.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum time for which views of an earlier registry stay in use. The new registry sets it.
const KEEP_VIEWS_MAX: Duration = Duration::from_secs(10);

/// Which replicas may serve the stream, in addition to replicas of the known registry that have a
/// leader.
#[derive(Debug, Clone, Copy)]
pub struct AcceptedReplicas {
    /// Whether to accept replicas without a leader, because no known replica has a leader.
    pub stale: bool,
    /// Whether to accept replicas of another registry, because the known registry is gone.
    pub other_cluster: bool,
}

/// Why a stream must end.
#[derive(Debug)]
pub enum DisconnectReason {
    /// No service is watched any more.
    Idle,
    /// The replica is stopping. Its clients must reconnect at random times within this period.
    GoingAway(Option<Duration>),
    /// The stream is old. Callers change their replica from time to time: a removed replica would
    /// not tell them that it is revoked.
    MaxAge,
    /// The replica has no leader. Another replica may have a leader.
    Stale,
    /// The replica had a leader during this stream, and has none now. Earlier searches for a leader
    /// are outdated.
    LostLeader,
    /// The replica does not belong to the known registry.
    ClusterMismatch,
    /// Another error.
    Broken(String),
}

/// What a response changed.
#[derive(Debug)]
pub enum Event {
    /// The replica accepted the stream. Call [`WatchProtocol::report_load`] at this interval.
    Established(Duration),
    /// The state of this service changed.
    ViewChanged(Arc<str>),
}

/// The state of one watch stream.
#[derive(Debug)]
pub struct WatchProtocol {
    subscribed: BTreeMap<Arc<str>, SubscriptionState>,
    outbox: VecDeque<Request>,
    /// Whether subscriptions or acks are missing from the outbox because it was full.
    is_backlogged: bool,
    accepted: AcceptedReplicas,
    /// When to try other replicas, because this replica has no leader.
    stale_deadline: Option<Duration>,
    /// Whether the replica had a leader at some time during this stream.
    had_leader: bool,
    is_established: bool,
    /// The id of the replica's cluster; 0 before the welcome.
    cluster: u64,
    /// The cluster from whose backup the replica's cluster was restored; 0: none.
    restored_from: u64,
    /// Whether the replica had all confirmed changes when the stream began.
    is_current: bool,
    /// When to move to another replica.
    max_age_deadline: Option<Duration>,
    /// When to send the delayed acks.
    acks_at: Option<Duration>,
    /// The time of the last response or timeout.
    now: Duration,
    /// Until when views of an earlier registry stay in use. A new registry may not know all
    /// instances yet.
    keep_views_until: Option<Duration>,
    /// Whether the first load report of this stream was taken. That report contains all groups.
    has_reported: bool,
}

/// The subscription of one service on this stream.
#[derive(Debug, Default)]
struct SubscriptionState {
    /// The first balancer of the watch. It tells this watch from a later watch of the same service.
    first_subscriber: SubscriberId,
    /// The revision of the last ack.
    acked: u64,
    /// The earliest time for the next ack. The registry can ask for a delay with each delta.
    ack_at: Duration,
    /// Whether the whole view was requested because a delta did not apply.
    awaiting_view: bool,
    /// Whether the replica has sent the state of the service.
    has_state: bool,
}

impl WatchProtocol {
    /// Starts with a hello and a subscription for each watched service.
    pub fn new(
        caller: &CallerInfo,
        subscriptions: &Subscriptions,
        accepted: AcceptedReplicas,
    ) -> Self {
        let hello = Request::Hello(hello(caller));
        let mut protocol = Self {
            subscribed: BTreeMap::new(),
            outbox: VecDeque::from([hello]),
            is_backlogged: false,
            accepted,
            stale_deadline: None,
            had_leader: false,
            is_established: false,
            cluster: 0,
            restored_from: 0,
            is_current: false,
            max_age_deadline: None,
            acks_at: None,
            now: Duration::ZERO,
            keep_views_until: None,
            has_reported: false,
        };
        protocol.reconcile(subscriptions);
        protocol
    }

    /// Whether the replica has accepted the stream.
    pub fn is_established(&self) -> bool {
        self.is_established
    }

    /// Whether a message is waiting to be sent.
    pub fn has_requests(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// The next message to send.
    pub fn next_request(&mut self, subscriptions: &Subscriptions) -> Option<wire::WatchRequest> {
        let request = self.outbox.pop_front()?;
        if self.is_backlogged && self.outbox.is_empty() {
            self.reconcile(subscriptions);
        }
        Some(wire::WatchRequest {
            kind: Some(request),
        })
    }

    /// When to call [`WatchProtocol::on_timeout`].
    pub fn next_timeout(&self) -> Option<Duration> {
        let welcome = (!self.is_established).then_some(OPEN_TIMEOUT);
        let others = [
            self.stale_deadline,
            self.max_age_deadline,
            self.keep_views_until,
            self.acks_at,
        ];
        others.into_iter().chain([welcome]).flatten().min()
    }

    /// Handles the timeouts that are due.
    ///
    /// # Errors
    /// The reason why the stream must end.
    pub fn on_timeout(
        &mut self,
        subscriptions: &Subscriptions,
        now: Duration,
    ) -> Result<(), DisconnectReason> {
        self.now = now;

        if self.acks_at.is_some_and(|due| due <= now) {
            self.reconcile(subscriptions);
        }
        if self.keep_views_until.is_some_and(|due| due <= now) {
            self.keep_views_until = None;
            self.replace_foreign_views(subscriptions)?;
        }

        if self.stale_deadline.is_some_and(|due| due <= now) {
            return Err(DisconnectReason::Stale);
        }
        if self.max_age_deadline.is_some_and(|due| due <= now) {
            return Err(DisconnectReason::MaxAge);
        }
        if !self.is_established && OPEN_TIMEOUT <= now {
            let reason = format!("no welcome within {OPEN_TIMEOUT:.1?}");
            return Err(DisconnectReason::Broken(reason));
        }

        Ok(())
    }

    /// Handles a message from the replica.
    ///
    /// # Errors
    /// The reason why the stream must end.
    pub fn on_response(
        &mut self,
        subscriptions: &mut Subscriptions,
        now: Duration,
        response: wire::WatchResponse,
        rng: &mut impl Rng,
    ) -> Result<Option<Event>, DisconnectReason> {
        self.now = now;
        if let Some(Response::Welcome(welcome)) = &response.kind {
            self.on_welcome(subscriptions, welcome)?;
        }
        self.track_leader(response.possibly_stale, rng)?;

        match response.kind {
            Some(Response::Welcome(welcome)) => {
                self.max_age_deadline =
                    Some(now + STREAM_AGE_MAX.mul_f64(rng.random_range(0.5..=1.0)));
                let interval = report_interval(&welcome);
                Ok(Some(Event::Established(interval)))
            }
            Some(Response::GoingAway(going_away)) => {
                let within = going_away
                    .reconnect_within
                    .and_then(|within| trimtab_proto::duration::parse(&within));
                Err(DisconnectReason::GoingAway(within))
            }
            Some(update) => {
                let changed = self.apply(subscriptions, update)?;
                Ok(changed.map(Event::ViewChanged))
            }
            // The message only reports whether the replica has a leader.
            None => Ok(None),
        }
    }

    /// Call it when a service was added or removed, or a balancer uses a new view.
    ///
    /// # Errors
    /// [`DisconnectReason::Idle`]: no service is watched any more.
    pub fn on_subscriptions_changed(
        &mut self,
        subscriptions: &Subscriptions,
    ) -> Result<(), DisconnectReason> {
        self.reconcile(subscriptions);
        if self.subscribed.is_empty() {
            return Err(DisconnectReason::Idle);
        }
        Ok(())
    }

    /// Records whether the replica has a leader, and decides how long to use it without one.
    fn track_leader(
        &mut self,
        possibly_stale: bool,
        rng: &mut impl Rng,
    ) -> Result<(), DisconnectReason> {
        if !possibly_stale {
            self.stale_deadline = None;
            self.had_leader = true;
            return Ok(());
        }

        if self.had_leader {
            return Err(DisconnectReason::LostLeader);
        }
        if !self.accepted.stale {
            return Err(DisconnectReason::Stale);
        }

        if self.stale_deadline.is_none() {
            let timeout = STALE_TIMEOUT.mul_f64(rng.random_range(1.0..=2.0));
            self.stale_deadline = Some(self.now + timeout);
        }
        Ok(())
    }

    /// Queues the subscriptions and acks that are missing on this stream.
    fn reconcile(&mut self, subscriptions: &Subscriptions) {
        self.acks_at = None;
        // A full outbox takes no more requests. `next_request` calls this function again when the
        // outbox is empty, so no subscription or ack is lost.
        self.is_backlogged = self.outbox.len() >= OUTBOX_MAX;
        if self.is_backlogged {
            return;
        }

        // A watch that has ended and begun again has another first balancer. It is unsubscribed
        // here and subscribed again below, because the new watch does not have the old one's view.
        let outbox = &mut self.outbox;
        self.subscribed.retain(|service, state| {
            let watched = subscriptions.get(service);
            let is_watched =
                watched.is_some_and(|watched| watched.first_subscriber == state.first_subscriber);
            if !is_watched {
                let service = service.to_string();
                outbox.push_back(Request::Unsubscribe(wire::Unsubscribe { service }));
            }
            is_watched
        });

        let cluster = subscriptions.cluster();
        for watched in subscriptions.services() {
            if !self.subscribed.contains_key(&watched.name) {
                self.outbox
                    .push_back(Request::Subscribe(subscribe(watched, cluster)));
            }
            self.subscribed
                .entry(Arc::clone(&watched.name))
                .or_insert_with(|| SubscriptionState {
                    first_subscriber: watched.first_subscriber,
                    ..SubscriptionState::default()
                });
            self.acknowledge(watched);
        }
    }

    /// Acknowledges the revision that all balancers of a service use, if it is newer than the last
    /// ack. If the registry has asked for a delay, this only schedules the ack.
    fn acknowledge(&mut self, watched: &WatchedService) {
        // Revisions belong to a cluster, and before the welcome the cluster is not known.
        if !self.is_established {
            return;
        }
        let Some(state) = self.subscribed.get_mut(&watched.name) else {
            return;
        };

        let applied = watched.applied_revision(self.cluster);
        if applied <= state.acked {
            return;
        }
        if state.ack_at > self.now {
            let due = self.acks_at.unwrap_or(Duration::MAX);
            self.acks_at = Some(due.min(state.ack_at));
            return;
        }

        // A teardown relies on both the ack and the number of calls in flight. If the ack arrived
        // first, the registry could take a group for unused while it still has calls.
        state.acked = applied;
        self.outbox.extend(requests_in_flight(watched));
        self.outbox.push_back(Request::Ack(wire::Ack {
            service: watched.name.to_string(),
            revision: applied,
        }));
    }

    /// Accepts the replica's registry, unless this process must first search for the known
    /// registry.
    fn on_welcome(
        &mut self,
        subscriptions: &mut Subscriptions,
        welcome: &wire::Welcome,
    ) -> Result<(), DisconnectReason> {
        let known = subscriptions.cluster();
        let cluster = welcome.cluster_id;

        // A registry that was restored from a backup of the known one counts as another registry
        // too, because a replica that was removed could have restored it. An id of 0 means that the
        // cluster is not known, so it matches any cluster.
        let is_known = cluster == 0 || known == 0 || known == cluster;
        if !is_known && !self.accepted.other_cluster {
            return Err(DisconnectReason::ClusterMismatch);
        }
        if !is_known {
            tracing::warn!(
                known = format!("{known:016x}"),
                now = format!("{cluster:016x}"),
                "the known cluster is gone, using the cluster that answers instead"
            );
        }

        self.is_established = true;
        self.cluster = cluster;
        self.restored_from = welcome.restored_from;
        self.is_current = welcome.is_current;
        subscriptions.set_cluster(cluster);

        let warmup_remaining = welcome
            .warmup_remaining
            .as_ref()
            .and_then(trimtab_proto::duration::parse);
        self.keep_views_until =
            warmup_remaining.map(|remaining| self.now + remaining.min(KEEP_VIEWS_MAX));
        if self.keep_views_until.is_none() {
            self.replace_foreign_views(subscriptions)?;
        }

        self.reconcile(subscriptions);
        Ok(())
    }
}

fn hello(caller: &CallerInfo) -> wire::Hello {
    wire::Hello {
        caller_id: caller.id.to_string(),
        name: caller.name.clone(),
        zone: caller.zone.to_string(),
        part_of: caller.part_of.clone(),
        observer: false,
        is_link: false,
        secret: caller.secret,
    }
}

/// Builds the subscription to a service. `cluster` is the cluster that is expected to answer.
fn subscribe(watched: &WatchedService, cluster: u64) -> wire::Subscribe {
    let (known_revision, known_checksum, known_digest) = match &watched.state {
        // A replica sends nothing while its view is older than the known revision. So only
        // revisions of the same cluster may be sent.
        ViewState::Present {
            view,
            checksum,
            source: Source::Registry { cluster: sender },
        } if *sender == cluster => (view.revision(), *checksum, view.digest()),
        _ => (0, 0, 0),
    };

    wire::Subscribe {
        service: watched.name.to_string(),
        known_revision,
        known_checksum,
        known_digest,
        accepts_deltas: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_that_is_watched_again_at_once_is_subscribed_again() {
        let mut subscriptions = Subscriptions::default();
        let subscriber = subscriptions.subscribe("catalog").unwrap();
        let caller = CallerInfo {
            id: "test".into(),
            secret: 0,
            name: String::new(),
            zone: "".into(),
            connections_max: usize::MAX,
            instance_metrics: false,
            reads_bodies: true,
            part_of: String::new(),
        };
        let accepted = AcceptedReplicas {
            stale: false,
            other_cluster: false,
        };
        let mut protocol = WatchProtocol::new(&caller, &subscriptions, accepted);
        while protocol.next_request(&subscriptions).is_some() {}

        // The new watch knows no view, so the replica must send it.
        subscriptions.unsubscribe("catalog", subscriber);
        subscriptions.subscribe("catalog").unwrap();
        protocol.on_subscriptions_changed(&subscriptions).unwrap();
        let requests = std::iter::from_fn(|| protocol.next_request(&subscriptions));
        let requests: Vec<Request> = requests.filter_map(|request| request.kind).collect();
        let is_renewed = matches!(
            &requests[..],
            [Request::Unsubscribe(_), Request::Subscribe(_)]
        );
        assert!(is_renewed, "{requests:?}");
    }
}
