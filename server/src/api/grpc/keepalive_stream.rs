//! The server side of a keepalive stream.
//!
//! Renewals are batched and forwarded to the leader, and each request gets one response, in order.
//! The stream also pushes unsolicited notices about retirements, drains and route changes.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::mem;
use std::sync::Arc;

use futures_util::FutureExt as _;
use indexmap::IndexSet;
use tokio::sync::watch;
use tonic::{Status, Streaming};
use trimtab_proto::v1::{DrainedLeases, KeepaliveRequest, KeepaliveResponse, KnownRoute, LeaseRef};
use trimtab_registry::deploy::KnownDeploy;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::Invalid;

use crate::api::Components;
use crate::api::grpc::revoked_updates::RevokedUpdates;
use crate::auth::client_connection::{ClientConnection, ServedCertificate};
use crate::convert;
use crate::errors::from_invalid;
use crate::instances::lease::keepalive::StreamId;
use crate::net::admission::quota::Permit;
use crate::raft::health::Health;
use crate::raft::serving::Serving;

const LEASES_PER_RENEWAL_MAX: usize = 10_000;

/// Maximum requests batched into one renewal to the leader.
const BATCH_REQUESTS_MAX: usize = 1_024;

/// An open keepalive stream. If the session is dropped because its connection broke, it tells the
/// leader which leases were affected.
pub(super) struct Session {
    components: Components,
    client: Arc<ClientConnection>,
    /// Charges the stream's leases to the client's quota.
    permit: Permit,
    requests: Streaming<KeepaliveRequest>,
    /// Queued responses, one per request.
    responses: VecDeque<Result<KeepaliveResponse, Status>>,
    id: StreamId,
    leases: IndexSet<LeaseKey>,
    /// How many entries at the front of `leases` the leader has confirmed.
    confirmed_lease_count: usize,
    /// Leases that have already been told to retire.
    sent_retirements: HashSet<LeaseKey>,
    /// Signals that some leases may be retiring, drained or in need of immediate renewal.
    notices: watch::Receiver<u64>,
    /// The last route revision and deploy sent for each service. The revision is 0 until then.
    sent_routes: BTreeMap<ServiceName, (u64, Option<KnownDeploy>)>,
    /// Whether any route may have changed since the last response.
    has_new_routes: bool,
    /// Signals that a route has changed.
    routes: watch::Receiver<u64>,
    /// The last set of drained leases sent, if any.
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
        let leases = self.leases.iter().cloned().collect();
        let is_stopping = self.components.cluster.stop.is_cancelled();

        // Reporting a broken stream marks its instances SUSPECT. Skip the report if the client's
        // certificate has expired. Otherwise, an expired certificate could be used to mark every
        // instance of its service SUSPECT.
        let is_broken = !self.is_finished && !is_stopping && !self.client.is_expired();
        // Only report confirmed leases, so that a client can't flood the leader with fake ones.
        let broken_lease_count = if is_broken {
            self.confirmed_lease_count
        } else {
            0
        };

        self.components
            .instances
            .keepalives
            .close_stream(self.id, leases, broken_lease_count);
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
            notices: components.instances.keepalives.subscribe_to_notices(),
            routes: components.instances.keepalives.subscribe_to_routes(),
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
            leases: IndexSet::new(),
            confirmed_lease_count: 0,
            sent_retirements: HashSet::new(),
            is_finished: false,
        }
    }

    /// Returns the next response, or `None` once the stream has ended.
    pub(super) async fn next_response(&mut self) -> Option<Result<KeepaliveResponse, Status>> {
        let stop = self.components.cluster.stop.clone();
        let client_shutdown = self.client.shutdown.clone();
        loop {
            if let Some(response) = self.responses.pop_front() {
                self.is_finished = response.is_err();
                return Some(response);
            }
            if self.is_finished {
                return None;
            }

            let has_leases = !self.leases.is_empty();
            let must_disconnect = async {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = client_shutdown.cancelled() => {}
                    // Disconnect the client if this replica is unhealthy. Attempt its first renewal
                    // before doing so (`has_leases`), in case it can't reach any other replica.
                    _ = self.health.wait_for(|health| health.serving != Serving::Yes), if has_leases => {}
                }
            };
            tokio::select! {
                () = must_disconnect => {
                    self.is_finished = true;
                    // Include any last-minute route changes in the final response.
                    self.has_new_routes = true;
                    return Some(Ok(KeepaliveResponse { going_away: true, ..self.build_notice() }));
                }
                request = self.requests.message() => match request.transpose()? {
                    Ok(request) => {
                        let requests = self.collect_batch(request);
                        self.renew(requests).await;
                    }
                    Err(status) => self.responses.push_back(Err(status)),
                },
                // Streams without leases ignore notices, so that a client can't open thousands of
                // empty streams that wake on every change.
                Ok(()) = self.notices.changed(), if has_leases => {
                    if let Some(notice) = self.build_lease_notice() {
                        return Some(Ok(notice));
                    }
                }
                Ok(()) = self.routes.changed(), if has_leases => {
                    self.has_new_routes = true;
                    let response = self.build_notice();
                    if !response.routes.is_empty() {
                        return Some(Ok(response));
                    }
                }
            }
        }
    }

    /// Builds a notice for leases that are retiring, drained or need immediate renewal. Returns
    /// `None` if there's nothing new.
    fn build_lease_notice(&mut self) -> Option<KeepaliveResponse> {
        let retire = self.take_new_retirements();
        let displaced = self
            .components
            .instances
            .keepalives
            .displaced_leases(self.leases.iter());
        let keepalive_now: Vec<LeaseRef> = displaced.iter().map(convert::lease_ref).collect();
        self.has_new_drains = true;
        let drained = self.take_drain_changes();

        if retire.is_empty() && keepalive_now.is_empty() && drained.is_none() {
            return None;
        }
        Some(KeepaliveResponse {
            retire,
            keepalive_now,
            drained,
            ..self.build_notice()
        })
    }

    /// Batches `first` with any requests already buffered behind it.
    ///
    /// A client may send thousands of requests, one per lease. Forwarding them to the leader
    /// individually would take about 20 ms each.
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

    /// Renews the leases in `requests` and queues the responses. An invalid request ends the
    /// stream.
    async fn renew(&mut self, mut requests: Vec<KeepaliveRequest>) {
        let count = requests.iter().map(|request| request.leases.len()).sum();
        // Check the quota first, so that an over-quota client can't make the replica spend
        // milliseconds parsing lease names.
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

        // Respond to any valid requests that preceded an invalid one before sending the error.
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
            None => self.confirmed_lease_count = self.leases.len(),
            Some(status) => self.responses.push_back(Err(status)),
        }
    }

    /// Assigns a request's leases to this stream and appends them to `keys`.
    fn add_leases(
        &mut self,
        request: &KeepaliveRequest,
        keys: &mut Vec<LeaseKey>,
    ) -> Result<(), Status> {
        if request.leases.len() > LEASES_PER_RENEWAL_MAX {
            return Err(from_invalid(Invalid::new(
                "leases",
                request.leases.len(),
                "must have at most 10,000 entries; split larger requests",
            )));
        }

        let first_index = keys.len();
        for lease in &request.leases {
            let key = convert::parse_lease_key(lease).map_err(from_invalid)?;
            if !self.leases.contains(&key) {
                self.admit(&key)?;
            }
            keys.push(key);
        }

        if self.leases.len() > LEASES_PER_RENEWAL_MAX {
            return Err(Status::resource_exhausted(format!(
                "too many leases on this keepalive stream (limit {LEASES_PER_RENEWAL_MAX}); open \
                 another stream"
            )));
        }
        self.permit.resize(self.leases.len().max(keys.len()))?;

        let added = &keys[first_index..];
        self.record_served_certificate(request, added.first());

        let keepalives = &self.components.instances.keepalives;
        self.has_new_drains |= !keepalives.drained(added.iter()).is_empty();
        keepalives.assign_leases(self.id, added.iter());
        Ok(())
    }

    /// Starts tracking a lease that's new to this stream, if the client may renew it.
    fn admit(&mut self, key: &LeaseKey) -> Result<(), Status> {
        self.client.require_service(&key.service)?;
        self.client
            .add_use(|| format!("instance {}/{}", key.service, key.instance));

        if !self.sent_routes.contains_key(&key.service) {
            self.sent_routes.insert(key.service.clone(), (0, None));
            self.has_new_routes = true;
        }
        self.leases.insert(key.clone());
        Ok(())
    }

    /// Records when the client's serving certificate expires, attributing the certificate to the
    /// request's first instance.
    fn record_served_certificate(
        &self,
        request: &KeepaliveRequest,
        first_lease: Option<&LeaseKey>,
    ) {
        // Clients send 0 if no certificate is due for renewal.
        let expires_at = request.served_certificate_expires_at;
        let certificate = match first_lease {
            Some(key) if expires_at != 0 => Some(ServedCertificate {
                instance: format!("{}/{}", key.service, key.instance),
                expires_at,
            }),
            _ => None,
        };
        self.client.set_served_certificate(certificate);
    }

    /// Queues a response to each request, listing which of its leases were lost.
    fn respond_to_all(&mut self, requests: Vec<KeepaliveRequest>, lost_keys: &[LeaseKey]) {
        self.components.instances.keepalives.forget(lost_keys);
        for key in lost_keys {
            self.sent_retirements.remove(key);
            self.leases.swap_remove(key);
        }
        if !lost_keys.is_empty() {
            // The quota only counts live leases, so spare capacity would be free to the client.
            self.sent_retirements.shrink_to_fit();
            self.leases.shrink_to(2 * self.leases.len());
        }

        // Shrinking a permit can't fail.
        let _ = self.permit.resize(self.leases.len());

        let lost_names: HashSet<_> = lost_keys
            .iter()
            .map(|key| (key.service.as_str(), key.instance.as_str(), key.lease.0))
            .collect();
        let is_lost = |lease: &LeaseRef| {
            lost_names.contains(&(&*lease.service, &*lease.instance_id, lease.lease))
        };

        // Retiring leases are only included in the first response.
        let mut retire = self.take_new_retirements();
        for request in requests {
            let mut lost = request.leases;
            lost.retain(is_lost);
            let response = KeepaliveResponse {
                lost,
                retire: mem::take(&mut retire),
                drained: self.take_drain_changes(),
                ..self.base_response()
            };
            self.responses.push_back(Ok(response));
        }
    }

    /// Builds the fields common to all responses, including new routes and revocations.
    fn base_response(&mut self) -> KeepaliveResponse {
        let tls = self.components.net.tls.as_deref();
        // Don't send revocations until the replica has caught up, since its list may be stale.
        let is_caught_up = self.components.cluster.raft.status().borrow().caught_up;
        KeepaliveResponse {
            revoked: if is_caught_up {
                self.revoked.take_update()
            } else {
                None
            },
            allow_plaintext: tls.is_some_and(|tls| tls.allow_plaintext),
            cluster_id: self.components.cluster.raft.cluster_id(),
            restored_from: self.components.cluster.restored_from(),
            routes: self.take_route_changes(),
            ..KeepaliveResponse::default()
        }
    }

    /// Builds an unsolicited response.
    fn build_notice(&mut self) -> KeepaliveResponse {
        KeepaliveResponse {
            unsolicited: true,
            ..self.base_response()
        }
    }

    /// Returns the routes that have changed since they were last sent on this stream.
    fn take_route_changes(&mut self) -> Vec<KnownRoute> {
        if !mem::take(&mut self.has_new_routes) {
            return Vec::new();
        }

        // A service stays in `sent_routes` after its last lease is gone. To bound memory, prune
        // such services once the map's size exceeds the per-stream lease limit.
        if self.sent_routes.len() > LEASES_PER_RENEWAL_MAX {
            let leased_services: HashSet<_> = self
                .leases
                .iter()
                .map(|lease| lease.service.clone())
                .collect();
            self.sent_routes
                .retain(|service, _| leased_services.contains(service));
        }

        let cluster = self.components.cluster.raft.cluster_id();
        let mut routes = Vec::new();
        for (service, (revision, deploy)) in &mut self.sent_routes {
            let latest = self.components.callers.views.latest(service);
            match latest.present().map(|published| &published.view) {
                Some(view) if view.route_revision.0 != *revision || view.deploy != *deploy => {
                    *revision = view.route_revision.0;
                    deploy.clone_from(&view.deploy);
                    routes.push(convert::known_route(cluster, view));
                }
                Some(_) => {}
                // This replica hasn't applied the registration yet, so retry on the next response.
                None => self.has_new_routes = true,
            }
        }
        routes
    }

    /// Returns this stream's drained leases if the set has changed since it was last sent.
    fn take_drain_changes(&mut self) -> Option<DrainedLeases> {
        // Don't send drains until the replica has caught up, since its list may be stale.
        if !self.has_new_drains || !self.components.cluster.raft.status().borrow().caught_up {
            return None;
        }

        self.has_new_drains = false;
        let drained = self
            .components
            .instances
            .keepalives
            .drained(self.leases.iter());
        if self.sent_drained.as_ref() == Some(&drained) {
            return None;
        }
        let leases = drained.iter().map(convert::lease_ref).collect();
        self.sent_drained = Some(drained);
        Some(DrainedLeases { leases })
    }

    /// Returns the retiring leases that the client hasn't been told about yet.
    fn take_new_retirements(&mut self) -> Vec<LeaseRef> {
        let retiring = self
            .components
            .instances
            .keepalives
            .retiring(self.leases.iter());
        retiring
            .into_iter()
            .filter(|key| self.sent_retirements.insert(key.clone()))
            .map(|key| convert::lease_ref(&key))
            .collect()
    }
}
