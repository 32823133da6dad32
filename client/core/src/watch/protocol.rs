//! The client-side state machine for a watch stream.
//!
//! To drive it, send the messages from [`WatchProtocol::next_request`], pass each response to
//! [`WatchProtocol::on_response`], and call [`WatchProtocol::on_timeout`] when
//! [`WatchProtocol::next_timeout`] is due. Times are durations since the stream was opened.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, RngExt};
use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;
use wire::watch_response::Kind as Response;

pub use self::load_reports::final_report;
use self::load_reports::{in_flight_report, report_interval};
use crate::caller_info::CallerInfo;
use crate::watch::subscriptions::{
    SUBSCRIPTIONS_MAX, Source, SubscriberId, Subscriptions, ViewState, WatchedService,
};

mod load_reports;
mod updates;

/// Timeout for a replica to accept the stream and send its `Welcome` message.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum queued messages, sized to fit a subscription and an ack for every service.
const OUTBOX_MAX: usize = 4 * SUBSCRIPTIONS_MAX;

/// Maximum stream lifetime, after which the caller reconnects to another replica.
const STREAM_AGE_MAX: Duration = Duration::from_secs(20 * 60);

/// Minimum time to stay on a leaderless replica before trying the others again.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// Cap on a new cluster's warmup period, during which the previous cluster's views stay in use.
const KEEP_VIEWS_MAX: Duration = Duration::from_secs(10);

/// Relaxes the usual requirement that a replica has a leader and belongs to the known cluster.
#[derive(Debug, Clone, Copy)]
pub struct AcceptedReplicas {
    /// Accept a leaderless replica. Set when no replica with a leader could be found.
    pub stale: bool,
    /// Accept a replica from a different cluster. Set when the known cluster is gone.
    pub other_cluster: bool,
}

/// Why a stream must be closed.
#[derive(Debug)]
pub enum DisconnectReason {
    /// There are no services left to watch.
    Idle,
    /// The replica is shutting down. Clients should reconnect at a random time within this period.
    GoingAway(Option<Duration>),
    /// The stream reached its maximum age. A removed replica can't be trusted to announce its own
    /// revocation, so callers periodically move to another replica.
    MaxAge,
    /// The replica has no leader, but another replica might.
    Stale,
    /// The replica lost its leader during this stream, so the search for a leader starts over.
    LostLeader,
    /// The replica belongs to a different cluster.
    ClusterMismatch,
    /// The stream failed for any other reason.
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
    /// Whether subscriptions or acks were deferred because the outbox was full.
    is_backlogged: bool,
    accepted: AcceptedReplicas,
    /// When to give up on this leaderless replica and try the others.
    stale_deadline: Option<Duration>,
    /// Whether the replica had a leader at some time during this stream.
    had_leader: bool,
    is_established: bool,
    /// The replica's cluster ID, or 0 before the `Welcome` message.
    cluster: u64,
    /// If the cluster was restored from a backup, the original cluster's ID. Zero if it wasn't.
    restored_from: u64,
    /// Whether the replica had applied every committed change when the stream opened.
    is_current: bool,
    /// When to move to another replica.
    max_age_deadline: Option<Duration>,
    /// When to send the delayed acks.
    acks_at: Option<Duration>,
    /// When the last response or timeout was handled. Like every time in this struct, it's measured
    /// from when the stream was opened.
    now: Duration,
    /// The previous cluster's views stay in use until this time, while instances register with the
    /// new cluster.
    keep_views_until: Option<Duration>,
    /// Whether this stream has produced its first load report, which includes idle groups.
    has_reported: bool,
}

/// Per-service state on this stream.
#[derive(Debug, Default)]
struct SubscriptionState {
    /// Distinguishes this watch from a later watch of the same service.
    first_subscriber: SubscriberId,
    /// The last revision acked.
    acked_revision: u64,
    /// The earliest time for the next ack. The registry can ask for a delay with each delta.
    ack_at: Duration,
    /// Whether a full view has been requested. Deltas are ignored until it arrives.
    awaiting_view: bool,
    /// Whether this stream has delivered the service's state yet.
    has_state: bool,
}

impl WatchProtocol {
    /// Creates the state for a new stream, queuing a `Hello` and a subscription for each watched
    /// service.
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

    /// Returns `true` once the replica has accepted the stream.
    pub fn is_established(&self) -> bool {
        self.is_established
    }

    /// Returns `true` if there are messages waiting to be sent.
    pub fn has_requests(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Returns the next message to send, if any.
    pub fn next_request(&mut self, subscriptions: &Subscriptions) -> Option<wire::WatchRequest> {
        let request = self.outbox.pop_front()?;
        if self.is_backlogged && self.outbox.is_empty() {
            self.reconcile(subscriptions);
        }
        Some(wire::WatchRequest {
            kind: Some(request),
        })
    }

    /// Returns when [`WatchProtocol::on_timeout`] is next due.
    pub fn next_timeout(&self) -> Option<Duration> {
        let welcome_deadline = (!self.is_established).then_some(OPEN_TIMEOUT);
        let deadlines = [
            welcome_deadline,
            self.stale_deadline,
            self.max_age_deadline,
            self.keep_views_until,
            self.acks_at,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Handles any expired timers.
    ///
    /// # Errors
    ///
    /// Returns a [`DisconnectReason`] if the stream must be closed.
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
            let reason = format!("the replica did not accept the stream within {OPEN_TIMEOUT:.1?}");
            return Err(DisconnectReason::Broken(reason));
        }

        Ok(())
    }

    /// Handles a message from the replica.
    ///
    /// # Errors
    ///
    /// Returns a [`DisconnectReason`] if the stream must be closed.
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

    /// Queues the messages needed after a service is added or removed, or a balancer applies a
    /// view.
    ///
    /// # Errors
    ///
    /// Returns [`DisconnectReason::Idle`] if there are no services left to watch.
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

    /// Records whether the replica has a leader. If the replica is leaderless, decides how long to
    /// stay connected.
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

    /// Queues any subscription changes and acks that this stream hasn't sent yet.
    fn reconcile(&mut self, subscriptions: &Subscriptions) {
        self.acks_at = None;
        // Defer the work if the outbox is full. Nothing is lost, because `next_request` reconciles
        // again once the outbox drains.
        self.is_backlogged = self.outbox.len() >= OUTBOX_MAX;
        if self.is_backlogged {
            return;
        }

        // Unsubscribe from services that are no longer watched. Do the same if a watch was dropped
        // and recreated, which changes its `first_subscriber`. The new watch has no view, and gets
        // one when we resubscribe below.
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

    /// Acks the oldest revision that any of the service's balancers is using. Does nothing if that
    /// revision was already acked.
    ///
    /// If the registry asked for a delay, the ack is scheduled for later instead.
    fn acknowledge(&mut self, watched: &WatchedService) {
        // A revision only has meaning within one cluster. Don't ack until the `Welcome` message has
        // identified the replica's cluster.
        if !self.is_established {
            return;
        }
        let Some(state) = self.subscribed.get_mut(&watched.name) else {
            return;
        };

        let applied = watched.applied_revision(self.cluster);
        if applied <= state.acked_revision {
            return;
        }
        if state.ack_at > self.now {
            let due = self.acks_at.unwrap_or(Duration::MAX);
            self.acks_at = Some(due.min(state.ack_at));
            return;
        }

        // Send in-flight counts before the ack. Teardown checks both, and if the ack arrived first,
        // a group that's still handling requests could look idle.
        state.acked_revision = applied;
        self.outbox.extend(in_flight_report(watched));
        self.outbox.push_back(Request::Ack(wire::Ack {
            service: watched.name.to_string(),
            revision: applied,
        }));
    }

    /// Marks the stream as established. Fails if the replica belongs to a different cluster and
    /// `accepted.other_cluster` isn't set.
    fn on_welcome(
        &mut self,
        subscriptions: &mut Subscriptions,
        welcome: &wire::Welcome,
    ) -> Result<(), DisconnectReason> {
        let known_cluster = subscriptions.cluster();
        let cluster = welcome.cluster_id;

        // Check whether the replica belongs to the cluster that we've been using. An ID of 0 means
        // unknown and matches anything. A cluster restored from our cluster's backup deliberately
        // doesn't match, because a removed replica could have performed the restore.
        let is_same_cluster = cluster == 0 || known_cluster == 0 || known_cluster == cluster;
        if !is_same_cluster && !self.accepted.other_cluster {
            return Err(DisconnectReason::ClusterMismatch);
        }
        if !is_same_cluster {
            tracing::warn!(
                known = format!("{known_cluster:016x}"),
                now = format!("{cluster:016x}"),
                "previous registry cluster not found; switching to a cluster with a different ID"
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

/// Builds a `Subscribe` message for a replica that is expected to belong to `cluster`.
fn subscribe(watched: &WatchedService, cluster: u64) -> wire::Subscribe {
    let (known_revision, known_checksum, known_digest) = match &watched.state {
        // Only tell the replica about our view if it came from the same cluster. The replica sends
        // nothing until it reaches `known_revision`, so another cluster's revision could stall the
        // watch.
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
    fn recreated_watch_resubscribes() {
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

        // The recreated watch has no view, so the replica must resend it.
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
