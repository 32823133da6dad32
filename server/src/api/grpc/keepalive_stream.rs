//! One keepalive stream of an instance's process.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::mem;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tonic::{Status, Streaming};
use trimtab_proto::v1::{DrainedLeases, KeepaliveRequest, KeepaliveResponse, KnownRoute, LeaseRef};
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::Invalid;

use crate::api::Components;
use crate::api::grpc::lease_cache::LeaseCache;
use crate::api::grpc::revoked_updates::RevokedUpdates;
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::instances::lease::keepalive::StreamId;
use crate::net::admission::quota::Permit;
use crate::raft::health::Health;
use crate::raft::serving::Serving;

const LEASES_PER_RENEWAL_MAX: usize = 10_000;

/// Maximum number of waiting requests whose leases are renewed in one message to the leader.
const BATCH_REQUESTS_MAX: usize = 1_024;

/// An open keepalive stream. When it is dropped because the connection broke, its leases are
/// reported to the leader.
pub(super) struct Session {
    components: Components,
    client: Arc<ClientConnection>,
    /// The quota for the leases of the stream.
    permit: Permit,
    requests: Streaming<KeepaliveRequest>,
    /// Answers that wait to be sent, one for each request.
    responses: VecDeque<Result<KeepaliveResponse, Status>>,
    id: StreamId,
    leases: LeaseCache,
    /// The number of `leases` that the leader has confirmed. They come first in `leases`.
    confirmed: usize,
    /// The leases whose notice to retire was sent already.
    sent_retirements: HashSet<LeaseKey>,
    notices: watch::Receiver<u64>,
    /// The route revision that was sent last, by service; 0 for none.
    sent_routes: BTreeMap<ServiceName, u64>,
    /// Whether some routes may have changed.
    has_new_routes: bool,
    routes: watch::Receiver<u64>,
    /// The drained leases that were sent last. `None` before the first answer.
    sent_drained: Option<HashSet<LeaseKey>>,
    /// Whether the drained leases may have changed.
    has_new_drains: bool,
    revoked: RevokedUpdates,
    health: watch::Receiver<Health>,
    is_finished: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.client.set_served_certificate(None);
        let leases = self.leases.keys().cloned().collect();
        let is_stopping = self.components.cluster.stop.is_cancelled();

        // A broken stream counts only with a valid certificate. Otherwise the owner of an expired
        // one could make all instances of its service SUSPECT.
        let is_broken = !self.is_finished && !is_stopping && !self.client.is_expired();
        // Only confirmed leases are reported. Otherwise a client could fill the queue to the leader
        // with invented ones.
        let broken = if is_broken { self.confirmed } else { 0 };

        self.components
            .instances
            .keepalives
            .close_stream(self.id, leases, broken);
    }
}

impl Session {
    pub(super) fn new(
        components: Components,
        client: Arc<ClientConnection>,
        permit: Permit,
        requests: Streaming<KeepaliveRequest>,
    ) -> Session {
        Session {
            id: components.instances.keepalives.open_stream(),
            notices: components.instances.keepalives.notices(),
            routes: components.instances.keepalives.routes(),
            sent_routes: BTreeMap::new(),
            has_new_routes: false,
            sent_drained: None,
            has_new_drains: true,
            revoked: RevokedUpdates::new(&components),
            health: components.cluster.raft.health(),
            components,
            client,
            permit,
            requests,
            responses: VecDeque::new(),
            leases: LeaseCache::default(),
            confirmed: 0,
            sent_retirements: HashSet::new(),
            is_finished: false,
        }
    }

    /// The next answer; `None` after the end of the stream.
    pub(super) async fn next(&mut self) -> Option<Result<KeepaliveResponse, Status>> {
        let stop = self.components.cluster.stop.clone();
        let leaving = self.client.shutdown.clone();
        loop {
            if let Some(response) = self.responses.pop_front() {
                self.is_finished = response.is_err();
                return Some(response);
            }
            if self.is_finished {
                return None;
            }

            let has_leases = self.leases.len() > 0;
            let must_disconnect = async {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = leaving.cancelled() => {}
                    // An unhealthy replica sends the client away only once the stream has leases.
                    // The first keepalives are tried, as the instance may reach no other replica.
                    _ = self.health.wait_for(|health| health.serving != Serving::Yes), if has_leases => {}
                }
            };
            tokio::select! {
                () = must_disconnect => {
                    self.is_finished = true;
                    // The last answer also has routes that changed just now.
                    self.has_new_routes = true;
                    return Some(Ok(KeepaliveResponse { going_away: true, ..self.notice() }));
                }
                request = self.requests.message() => {
                    let Ok(Some(request)) = request else { return None };
                    let requests = self.collect_batch(request);
                    self.renew(requests).await;
                }
                // Only streams with leases wait for notices. Otherwise a client could open
                // thousands of empty streams, and each change would wake them all.
                Ok(()) = self.notices.changed(), if has_leases => {
                    if let Some(notice) = self.lease_notice() {
                        return Some(Ok(notice));
                    }
                }
                Ok(()) = self.routes.changed(), if has_leases => {
                    self.has_new_routes = true;
                    let response = self.notice();
                    if !response.routes.is_empty() {
                        return Some(Ok(response));
                    }
                }
            }
        }
    }

    /// A notice about leases that must retire, must be renewed now, or are drained. `None` if there
    /// is nothing new.
    fn lease_notice(&mut self) -> Option<KeepaliveResponse> {
        let retire = self.newly_retiring();
        let reused = self
            .components
            .instances
            .keepalives
            .with_reused_address(self.leases.keys());
        let keepalive_now: Vec<LeaseRef> = reused.iter().map(convert::lease_ref).collect();
        self.has_new_drains = true;
        let drained = self.new_drains();

        if retire.is_empty() && keepalive_now.is_empty() && drained.is_none() {
            return None;
        }
        Some(KeepaliveResponse {
            retire,
            keepalive_now,
            drained,
            ..self.notice()
        })
    }

    /// Returns `first` and the requests that have arrived after it, to renew all their leases
    /// together. A client may send one request for each of thousands of leases, and each message to
    /// the leader takes about 20 ms.
    fn collect_batch(&mut self, first: KeepaliveRequest) -> Vec<KeepaliveRequest> {
        let mut leases = first.leases.len();
        let mut requests = vec![first];
        while requests.len() < BATCH_REQUESTS_MAX
            && leases < LEASES_PER_RENEWAL_MAX
            && let Some(Ok(Some(request))) = self.requests.message().now_or_never()
        {
            leases += request.leases.len();
            requests.push(request);
        }
        requests
    }

    /// Renews the leases of `requests` and adds the answers. After an invalid request the stream
    /// ends.
    async fn renew(&mut self, mut requests: Vec<KeepaliveRequest>) {
        let count = requests.iter().map(|request| request.leases.len()).sum();
        // The quota is checked before the names of the leases are parsed, because parsing takes
        // milliseconds, which a client above its quota must not be able to cause.
        if let Err(error) = self.permit.resize(self.leases.len().max(count)) {
            return self.responses.push_back(Err(error.into()));
        }

        let mut keys = Vec::new();
        let mut valid_requests = 0;
        let mut rejection = None;
        for request in &requests {
            if let Err(status) = self.add_leases(request, &mut keys) {
                rejection = Some(status);
                break;
            }
            valid_requests += 1;
        }

        // The requests before an invalid one are still answered. The error follows their answers.
        requests.truncate(valid_requests);
        if !requests.is_empty() {
            let renewed = if keys.is_empty() {
                Ok(Vec::new())
            } else {
                self.components
                    .instances
                    .keepalives
                    .renew(&self.components.cluster.raft, keys)
                    .await
            };
            match renewed {
                Ok(lost) => self.respond_to_all(requests, &lost),
                Err(error) => {
                    let status = Status::unavailable(error.to_string());
                    return self.responses.push_back(Err(status));
                }
            }
        }

        match rejection {
            None => self.confirmed = self.leases.len(),
            Some(status) => self.responses.push_back(Err(status)),
        }
    }

    /// Assigns the leases of a request to this stream, and adds them to `keys`.
    fn add_leases(
        &mut self,
        request: &KeepaliveRequest,
        keys: &mut Vec<LeaseKey>,
    ) -> Result<(), Status> {
        if request.leases.len() > LEASES_PER_RENEWAL_MAX {
            return Err(from_invalid(Invalid::new(
                "leases",
                request.leases.len(),
                "must have at most 10,000 entries; send several requests",
            )));
        }

        let keepalives = &self.components.instances.keepalives;
        let first_key = keys.len();

        // `moves` counts how often any lease has moved between streams. If it is the same as when
        // this stream got a lease, the stream still holds that lease and need not claim it again.
        let moves = keepalives.moves();
        let mut are_held = true;
        for lease in &request.leases {
            let (key, held_as_of) = self.leases.key(lease).map_err(from_invalid)?;
            are_held &= *held_as_of == Some(moves);
            // The permission is checked only when a lease is new on this stream.
            if held_as_of.is_none() {
                self.client.require_service(&key.service)?;
                self.client
                    .add_use(|| format!("instance {}/{}", key.service, key.instance));
                if !self.sent_routes.contains_key(&key.service) {
                    self.sent_routes.insert(key.service.clone(), 0);
                    self.has_new_routes = true;
                }
            }
            keys.push(key.clone());
        }

        if self.leases.len() > LEASES_PER_RENEWAL_MAX {
            return Err(Status::resource_exhausted(format!(
                "a keepalive stream has at most {LEASES_PER_RENEWAL_MAX} leases; open another \
                 stream"
            )));
        }
        self.permit.resize(self.leases.len().max(keys.len()))?;

        // The certificate is listed under the first instance of the request. An end of 0 means that
        // no certificate is due for renewal.
        let expires_at = request.served_certificate_expires_at;
        let served = match keys.get(first_key) {
            Some(key) if expires_at != 0 => {
                Some((format!("{}/{}", key.service, key.instance), expires_at))
            }
            _ => None,
        };
        self.client.set_served_certificate(served);

        if !are_held {
            self.has_new_drains |= !keepalives.drained(keys.iter().skip(first_key)).is_empty();
            let moves = keepalives.hold(self.id, keys.iter().skip(first_key));
            for lease in &request.leases {
                let (_, held_as_of) = self.leases.key(lease).map_err(from_invalid)?;
                *held_as_of = Some(moves);
            }
        }
        Ok(())
    }

    /// Adds the answers to `requests`, each with its lost leases.
    fn respond_to_all(&mut self, requests: Vec<KeepaliveRequest>, lost: &[LeaseKey]) {
        self.components.instances.keepalives.forget(lost);
        for key in lost {
            self.sent_retirements.remove(key);
            self.leases.remove(key);
        }
        if !lost.is_empty() {
            self.sent_retirements.shrink_to_fit();
        }

        // This cannot fail, because the number of leases does not rise.
        let _ = self.permit.resize(self.leases.len());

        let lost_names: HashSet<_> = lost
            .iter()
            .map(|key| (key.service.as_str(), key.instance.as_str(), key.lease.0))
            .collect();
        let is_lost = |lease: &LeaseRef| {
            lost_names.contains(&(&*lease.service, &*lease.instance_id, lease.lease))
        };

        // Only the first answer carries the leases that must retire.
        let mut retire = self.newly_retiring();
        for request in requests {
            let mut lost = request.leases;
            lost.retain(is_lost);
            let response = KeepaliveResponse {
                lost,
                retire: mem::take(&mut retire),
                drained: self.new_drains(),
                ..self.base_response()
            };
            self.responses.push_back(Ok(response));
        }
    }

    /// An answer with the id of the cluster and new routes.
    fn base_response(&mut self) -> KeepaliveResponse {
        let tls = self.components.net.tls.as_deref();
        // A replica that has just started may lack the newest revocations, so it sends none until
        // it has caught up.
        let is_caught_up = self.components.cluster.raft.status().borrow().caught_up;
        KeepaliveResponse {
            revoked: if is_caught_up {
                self.revoked.next()
            } else {
                None
            },
            allow_plaintext: tls.is_some_and(|tls| tls.allow_plaintext),
            cluster_id: self.components.cluster.raft.cluster_id(),
            restored_from: self.components.cluster.restored_from(),
            routes: self.new_routes(),
            ..KeepaliveResponse::default()
        }
    }

    /// A response that answers no request.
    fn notice(&mut self) -> KeepaliveResponse {
        KeepaliveResponse {
            unsolicited: true,
            ..self.base_response()
        }
    }

    /// The routes of this stream's services that have changed since they were last sent.
    fn new_routes(&mut self) -> Vec<KnownRoute> {
        if !mem::take(&mut self.has_new_routes) {
            return Vec::new();
        }

        // A service stays in the map after its leases have ended. So that the map cannot grow
        // without limit, such services are removed once it has more entries than a stream can need.
        if self.sent_routes.len() > LEASES_PER_RENEWAL_MAX {
            let held: HashSet<_> = self
                .leases
                .keys()
                .map(|lease| lease.service.clone())
                .collect();
            self.sent_routes.retain(|service, _| held.contains(service));
        }

        let cluster = self.components.cluster.raft.cluster_id();
        let mut routes = Vec::new();
        for (service, sent) in &mut self.sent_routes {
            let latest = self.components.callers.views.latest(service);
            match latest.present().map(|published| &published.view) {
                Some(view) if view.route_revision.0 != *sent => {
                    *sent = view.route_revision.0;
                    routes.push(convert::known_route(cluster, view));
                }
                Some(_) => {}
                // This replica has not applied the registration yet, so the next answer retries.
                None => self.has_new_routes = true,
            }
        }
        routes
    }

    /// All drained leases of this stream, if they differ from those that were sent last.
    fn new_drains(&mut self) -> Option<DrainedLeases> {
        // A replica that has just started may lack the newest drains, so it sends none until it has
        // caught up.
        if !self.has_new_drains || !self.components.cluster.raft.status().borrow().caught_up {
            return None;
        }

        self.has_new_drains = false;
        let drained = self
            .components
            .instances
            .keepalives
            .drained(self.leases.keys());
        if self.sent_drained.as_ref() == Some(&drained) {
            return None;
        }
        let leases = drained.iter().map(convert::lease_ref).collect();
        self.sent_drained = Some(drained);
        Some(DrainedLeases { leases })
    }

    /// Leases of instances that have to retire. Each is returned once.
    fn newly_retiring(&mut self) -> Vec<LeaseRef> {
        let retiring = self
            .components
            .instances
            .keepalives
            .retiring(self.leases.keys());
        retiring
            .into_iter()
            .filter(|key| self.sent_retirements.insert(key.clone()))
            .map(|key| convert::lease_ref(&key))
            .collect()
    }
}
