//! A replica's request handling: proposals, reads, keepalives, watch streams and ack collection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{Receiver, channel};
use trimtab_proto::internal::v1::{AcksResponse, CallerAck};
use trimtab_proto::v1::{GoingAway, WatchRequest, WatchResponse, watch_response};
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_server::api::grpc::watch_protocol::{ReplicaInfo, WatchStream};
use trimtab_server::auth::client_connection::ClientConnection;
use trimtab_server::callers::cluster_acks::ClusterAcks;
use trimtab_server::cluster::WARMUP_PERIOD;
use trimtab_server::raft::conf_change::Change;
use trimtab_server::raft::error::{FatalError, ProposeError};
use trimtab_server::raft::membership::{Record, cluster_id};
use trimtab_server::raft::request::{Input, ProposalResult};
use trimtab_server::raft::serving::Serving;

use super::Host;
use crate::packet::{Call, Confirmed, Node, Observed, Packet, Reply, Request, RouteRead, Tally};
use crate::planted::PlantedBug;
use crate::scripts::format_route;

/// Timeout for collecting acks from other replicas.
const ACK_TIMEOUT_MS: u64 = 1_000;

/// Timeout for a proposal or read, matching production.
const OUTCOME_TIMEOUT_MS: u64 = 5_000;

/// A request awaiting its result from the engine, with the return path for the response.
pub(super) struct PendingRequest {
    id: u64,
    path: Vec<Node>,
    until: u64,
    kind: PendingKind,
}

enum PendingKind {
    Proposal(Receiver<Result<ProposalResult, ProposeError>>),
    Read(Receiver<Result<u64, ProposeError>>, Vec<ServiceName>),
    /// A read barrier to confirm that an unknown lease is really lost.
    Lost(Receiver<Result<u64, ProposeError>>, ReplicaId, LeaseKey),
    Change(Receiver<Result<Option<u64>, ProposeError>>),
}

/// Acks that are being collected from all replicas.
pub(super) struct AckCollection {
    id: u64,
    path: Vec<Node>,
    services: Vec<ServiceName>,
    revision: u64,
    since: u64,
    members: Vec<(ReplicaId, u64)>,
    waits_for: BTreeSet<ReplicaId>,
    acks: ClusterAcks,
    is_behind: bool,
}

impl Host {
    /// Handles a request. Returns the input for the engine, if there is any.
    pub(super) fn serve(&mut self, call: Call) -> Option<Input> {
        let Call { id, path, request } = call;
        let relayed = path.len() > 1;
        let (here, leader) = match self.serving() {
            Serving::Yes => (self.is_leader(), self.leader_id),
            Serving::No { leader } => (false, leader),
        };
        match request {
            Request::Propose(bytes) => return Some(self.proposal(id, path, bytes)),
            Request::Read(services) => return self.read(id, path, services),
            Request::Renew { via, key } if here => return self.renew(id, path, via, key),
            Request::Broken { via, key } if here => {
                self.observer.lessor().inner.on_stream_closed(via, &[key]);
            }
            Request::Acks { services, revision } => self.gather(id, path, services, revision),
            Request::Observe(services) => {
                let reply = Reply::Observed(self.observe(&services));
                self.done.out.respond(id, path, reply);
            }
            Request::Totals(services) => {
                let reply = Reply::Totals(self.id(), self.totals(&services));
                self.done.out.respond(id, path, reply);
            }
            Request::Move(command) => return Some(self.propose_move(command)),
            // The sender's deadline has passed, which cancels the RPC.
            Request::Change { until, .. } if until < self.now => {}
            Request::Change { change, .. } if here => return Some(self.change(id, path, change)),
            Request::Transfer(to) if here => {
                let (reply, _answer) = channel();
                return Some(Input::TransferLeadership(Some(to), reply));
            }
            Request::WasRemoved(disk_id) => {
                let notice = self.removal_notice_for(disk_id);
                self.done.out.respond(id, path, Reply::Removed(notice));
            }
            // A replica that is waiting to join doesn't know the membership yet.
            Request::IsVoter(_) if self.replica().membership().is_empty() => {}
            Request::IsVoter(replica) => {
                let is_voter = self.replica().members().is_voter(replica);
                self.done
                    .out
                    .respond(id, path, Reply::Voter(replica, is_voter));
            }
            request if !relayed && leader != ReplicaId::NONE && leader != self.id() => {
                let mut path = path;
                path.push(Node::Replica(self.id()));
                let call = Call { id, path, request };
                let to = Node::Replica(leader);
                self.done.out.sends.push((to, Packet::Call(call)));
            }
            Request::Change { .. } => {
                self.done.out.respond(id, path, Reply::NotDone);
            }
            Request::Renew { .. } | Request::Broken { .. } | Request::Transfer(_) => {}
        }
        None
    }

    /// Renews a lease, mirroring `lessor_task`. A missing lease is only reported as lost after a
    /// linearizable read confirms it.
    fn renew(&mut self, id: u64, path: Vec<Node>, via: ReplicaId, key: LeaseKey) -> Option<Input> {
        let missing = (self.observer.lessor().inner).renew(via, std::slice::from_ref(&key))?;
        if missing.is_empty() {
            let reply = self.renewed(&key, false);
            self.done.out.respond(id, path, reply);
            return None;
        }
        let (reply, response) = channel();
        let kind = PendingKind::Lost(response, via, key);
        self.pending.push(PendingRequest {
            id,
            path,
            until: self.now + OUTCOME_TIMEOUT_MS,
            kind,
        });
        Some(Input::Read(reply))
    }

    /// Changes the membership, mirroring `cluster::members`. A leader transfers leadership before
    /// it's removed or replaced.
    fn change(&mut self, id: u64, path: Vec<Node>, change: Change) -> Input {
        let own = self.id();
        let steps_down = match change {
            Change::Add { .. } => false,
            Change::Promote { replacing, .. } => replacing == Some(own),
            Change::Remove { id, .. } | Change::RemoveDisk { id, .. } => {
                id == own && self.replica().members().voters().ne([own])
            }
        };
        if steps_down {
            self.done.out.respond(id, path, Reply::NotDone);
            let (reply, _answer) = channel();
            return Input::TransferLeadership(None, reply);
        }
        let (reply, response) = channel();
        let kind = PendingKind::Change(response);
        self.pending.push(PendingRequest {
            id,
            path,
            until: self.now + OUTCOME_TIMEOUT_MS,
            kind,
        });
        Input::Change(change, Record::default(), reply)
    }

    fn renewed(&self, key: &LeaseKey, lost: bool) -> Reply {
        let retire = self.is_retiring(key);
        Reply::Renewed { lost, retire }
    }

    fn is_retiring(&self, key: &LeaseKey) -> bool {
        let registry = self.engine.registry();
        let registry = registry.borrow();
        registry.service(&key.service).is_some_and(|service| {
            let instance = service.instance(&key.instance);
            let group = instance.and_then(|instance| service.group(instance.group()));
            group.is_some_and(|group| group.retiring)
        })
    }

    pub(super) fn proposal(&mut self, id: u64, path: Vec<Node>, bytes: Bytes) -> Input {
        let (reply, response) = channel();
        let kind = PendingKind::Proposal(response);
        self.pending.push(PendingRequest {
            id,
            path,
            until: self.now + OUTCOME_TIMEOUT_MS,
            kind,
        });
        Input::Propose(bytes, reply)
    }

    fn read(&mut self, id: u64, path: Vec<Node>, services: Vec<ServiceName>) -> Option<Input> {
        if self.setup.planted == Some(PlantedBug::ReadWithoutBarrier) && self.is_caught_up {
            let applied = self.engine.registry().borrow().applied().index;
            let reads = self.routes(&services);
            self.done.out.respond(id, path, Reply::Read(applied, reads));
            return None;
        }
        let (reply, response) = channel();
        let kind = PendingKind::Read(response, services);
        self.pending.push(PendingRequest {
            id,
            path,
            until: self.now + OUTCOME_TIMEOUT_MS,
            kind,
        });
        Some(Input::Read(reply))
    }

    /// Responds to pending requests that have completed or timed out.
    pub(super) fn respond_to_pending(&mut self) -> Result<(), FatalError> {
        for mut pending in std::mem::take(&mut self.pending) {
            let reply = match &mut pending.kind {
                PendingKind::Proposal(response) => match response.try_recv() {
                    Err(TryRecvError::Empty) if self.reports_failure_early() => {
                        Some(Reply::NotDone)
                    }
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(ProposalResult { index, result })) => {
                        Some(Reply::Decided { index, result })
                    }
                    Ok(Err(ProposeError::Unknown { .. })) => Some(Reply::Unknown),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                PendingKind::Read(response, services) => match response.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(index)) => Some(Reply::Read(index, self.routes(services))),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                PendingKind::Change(response) => match response.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(index)) => Some(Reply::Changed(index)),
                    Ok(Err(ProposeError::Unknown { .. })) => Some(Reply::Unknown),
                    Ok(Err(ProposeError::Members(_))) => Some(Reply::Rejected),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                PendingKind::Lost(response, via, key) => match response.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(_)) => {
                        let renewed = self
                            .observer
                            .lessor()
                            .inner
                            .renew(*via, std::slice::from_ref(key));
                        // If leadership was lost, drop the request and let the instance retry.
                        let Some(missing) = renewed else { continue };
                        Some(self.renewed(key, !missing.is_empty()))
                    }
                    Ok(Err(_)) | Err(TryRecvError::Closed) => continue,
                },
            };
            match reply {
                None if pending.until <= self.now => {
                    self.done
                        .out
                        .respond(pending.id, pending.path, Reply::Unknown);
                }
                None => self.pending.push(pending),
                Some(reply) => self.done.out.respond(pending.id, pending.path, reply),
            }
        }
        Ok(())
    }

    fn reports_failure_early(&self) -> bool {
        self.setup.planted == Some(PlantedBug::UnknownIsFailed) && self.leader_id == ReplicaId::NONE
    }

    fn routes(&self, services: &[ServiceName]) -> Vec<RouteRead> {
        let registry = self.engine.registry();
        let registry = registry.borrow();
        let found = services.iter().filter_map(|name| {
            let service = registry.service(name)?;
            let groups = service
                .groups()
                .filter_map(|group| Some((group.name.clone(), service.group_state(&group.name)?)));
            Some(RouteRead {
                service: name.clone(),
                revision: service.route_revision().0,
                route: format_route(service.route()?),
                policy: service.route()?.policy,

                groups: groups.collect(),
            })
        });
        found.collect()
    }

    /// Accepts or rejects a new watch stream. `newest` is the latest position applied by any
    /// replica.
    pub(crate) fn open_stream(&mut self, stream: u64, newest: Position) {
        let serves_all = self.setup.planted == Some(PlantedBug::ServesBeforeCaughtUp);
        if !self.is_caught_up && !serves_all || self.stopping {
            self.done.flows.push((stream, None));
            return;
        }
        let views = Arc::clone(&self.observer.views);
        let origin = ReplicaInfo {
            replica: self.id(),
            cluster: cluster_id(&self.setup.initial_members),
            warmup_remaining: self.warmup_remaining(),
            is_current: self.engine.registry().borrow().applied() == newest,
            ..ReplicaInfo::default()
        };
        let client = Arc::new(ClientConnection::plaintext(([127, 0, 0, 1], 1).into()));
        let watching = WatchStream::new(
            origin,
            client,
            views,
            Arc::clone(&self.callers),
            Arc::default(),
        );
        self.streams.insert(stream, watching);
        // Make sure that the next flush polls the new stream.
        self.wake_flag.0.store(true, Ordering::Relaxed);
    }

    /// Returns what's left of a new registry's warmup period, mirroring `cluster::readiness`. Only
    /// a process that bootstrapped the cluster tracks it.
    fn warmup_remaining(&self) -> Option<Duration> {
        let left = WARMUP_PERIOD.checked_sub(self.uptime())?;
        (self.has_bootstrapped && !left.is_zero()).then_some(left)
    }

    /// Handles a message from a caller on its stream.
    pub(crate) fn on_stream_request(&mut self, stream: u64, request: WatchRequest) {
        let age = Duration::from_millis(self.now - self.started);
        let Some(watching) = self.streams.get_mut(&stream) else {
            return;
        };
        match watching.handle_request(age, request) {
            Ok(None) => {}
            Ok(Some(kind)) => self.send_on_stream(stream, Some(kind)),
            Err(_) => self.end_stream(stream),
        }
        self.wake_flag.0.store(true, Ordering::Relaxed);
        self.flush_streams();
    }

    /// Closes a stream from the replica's side.
    fn end_stream(&mut self, stream: u64) {
        self.drop_stream(stream);
        self.done.flows.push((stream, None));
    }

    /// Removes a stream, mirroring `watch_body::Session`. Whichever side closed it, the caller
    /// still counts toward acks for a grace period.
    pub(crate) fn drop_stream(&mut self, stream: u64) {
        if let Some(mut watching) = self.streams.remove(&stream) {
            watching.on_disconnect(self.uptime());
        }
    }

    pub(super) fn uptime(&self) -> Duration {
        Duration::from_millis(self.now - self.started)
    }

    /// Whether a stream is open at this replica.
    pub(crate) fn has_stream(&self, stream: u64) -> bool {
        self.streams.contains_key(&stream)
    }

    pub(super) fn send_going_away(&mut self) {
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        for stream in streams {
            self.send_on_stream(
                stream,
                Some(watch_response::Kind::GoingAway(GoingAway::default())),
            );
            self.drop_stream(stream);
        }
    }

    pub(super) fn send_possibly_stale(&mut self, cut_off: bool) {
        if self.cut_off == cut_off {
            return;
        }
        self.cut_off = cut_off;
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        for stream in streams {
            self.send_on_stream(stream, None);
        }
    }

    fn send_on_stream(&mut self, stream: u64, kind: Option<watch_response::Kind>) {
        let possibly_stale = self.cut_off;
        let response = WatchResponse {
            kind,
            possibly_stale,
        };
        self.done.flows.push((stream, Some(response)));
    }

    /// Sends pending updates on all streams.
    pub(super) fn flush_streams(&mut self) {
        while self.wake_flag.0.swap(false, Ordering::Relaxed) {
            let context = Context::from_waker(&self.waker);
            let mut response = Vec::new();
            for (stream, watching) in &mut self.streams {
                while let Poll::Ready(wake_flag) = watching.poll_update(&context) {
                    response.push((*stream, wake_flag.decoded(self.cut_off)));
                }
            }
            for (stream, arrived) in response {
                let arrived = arrived.expect("encoded views should decode");
                self.done.flows.push((stream, Some(arrived)));
            }
        }
    }

    fn observe(&self, services: &[ServiceName]) -> Observed {
        Observed {
            from: self.id(),
            confirmed: self.service_acks(services),
            members: self.member_ids().collect(),
        }
    }

    fn member_ids(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let members = self.engine.replica().membership().iter();
        members.map(|(id, _)| id)
    }

    fn service_acks(&self, services: &[ServiceName]) -> Vec<Confirmed> {
        let mut all = Vec::new();
        for service in services {
            for confirmation in self.callers.service_acks(self.uptime(), service) {
                all.push(Confirmed {
                    service: service.clone(),
                    caller_id: confirmation.caller_id,
                    revision: confirmation.revision,
                });
            }
        }
        all
    }

    fn gather(&mut self, id: u64, path: Vec<Node>, services: Vec<ServiceName>, revision: u64) {
        self.last_id += 1;
        let number = self.last_id;
        let others = self.others().into_iter();
        let waits_for: BTreeSet<ReplicaId> = match self.setup.planted {
            Some(PlantedBug::AcksOfOneReplica) => BTreeSet::new(),
            _ => others.collect(),
        };
        for other in &waits_for {
            let request = Request::Observe(services.clone());
            let me = Node::Replica(self.id());
            self.done.out.call(me, *other, number, request);
        }
        let own = self.observe(&services);
        let members = self.engine.replica().membership().iter();
        let mut acks = ClusterAcks::default();
        // `AcksOfOneReplica` treats the members it didn't query as having no callers.
        for member in self.member_ids().filter(|id| !waits_for.contains(id)) {
            acks.add_response(member, AcksResponse::default());
        }
        self.ack_collections.insert(
            number,
            AckCollection {
                id,
                path,
                services,
                revision,
                since: self.now,
                members: members.map(|(id, member)| (id, member.disk_id)).collect(),
                waits_for,
                is_behind: self.engine.replica().applied() < revision,
                acks,
            },
        );
        self.observed(number, own);
    }

    /// Merges one replica's acks into a collection, and responds once all replicas have reported.
    pub(super) fn observed(&mut self, number: u64, observed: Observed) {
        let Some(collection) = self.ack_collections.get_mut(&number) else {
            return;
        };
        let from = observed.from;
        let acks = observed.confirmed.into_iter().map(|confirmed| CallerAck {
            caller_id: confirmed.caller_id,
            service: confirmed.service.to_string(),
            replica: from.0,
            revision: confirmed.revision,
            ..CallerAck::default()
        });
        let response = AcksResponse {
            acks: acks.collect(),
            members: observed.members.into_iter().map(u64::from).collect(),
            ..AcksResponse::default()
        };
        collection.acks.add_response(from, response);
        collection.waits_for.remove(&from);
        if collection.waits_for.is_empty() {
            self.send_acks(number);
        }
    }

    fn send_acks(&mut self, number: u64) {
        let Some(collection) = self.ack_collections.remove(&number) else {
            return;
        };
        let acks = collection
            .acks
            .acks(&collection.services, collection.revision);
        let tally = Tally {
            since: collection.since,
            members: collection.members,
            // Require every response, since an unresponsive replica's callers aren't modeled.
            is_complete: acks.is_complete()
                && !collection.is_behind
                && collection.waits_for.is_empty(),
        };
        let reply = Reply::Acks(tally);
        self.done.out.respond(collection.id, collection.path, reply);
    }

    pub(super) fn expire_ack_collections(&mut self) {
        let late: Vec<u64> = (self.ack_collections.iter())
            .filter(|(_, collection)| collection.since + ACK_TIMEOUT_MS <= self.now)
            .map(|(number, _)| *number)
            .collect();
        for number in late {
            self.send_acks(number);
        }
    }
}
