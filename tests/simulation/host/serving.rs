//! How a replica answers requests: proposals and reads through the engine, keepalives by the
//! leader, views on watch streams.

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
use trimtab_registry::revision::Position;
use trimtab_server::api::grpc::watch_protocol::{ReplicaInfo, WatchStream};
use trimtab_server::auth::client_connection::ClientConnection;
use trimtab_server::callers::cluster_acks::ClusterAcks;
use trimtab_server::cluster::NEW_FOR;
use trimtab_server::raft::conf_change::Change;
use trimtab_server::raft::error::{FatalError, ProposeError};
use trimtab_server::raft::membership::{Record, cluster_id};
use trimtab_server::raft::request::{Answer, Input};
use trimtab_server::raft::serving::Serving;

use super::Host;
use crate::packet::{Call, Confirmed, Node, Observed, Packet, Reply, Request, RouteRead, Tally};
use crate::planted::Planted;
use crate::scripts::what_it_asks;

/// How long a replica waits for the acks of the others, in milliseconds.
const GATHER_MS: u64 = 1_000;

/// How long a replica waits for a result in milliseconds, as in production.
const OUTCOME_MS: u64 = 5_000;

/// A request to the engine, and the sender of its result.
pub(super) struct Asked {
    id: u64,
    path: Vec<Node>,
    until: u64,
    what: What,
}

enum What {
    Proposal(Receiver<Result<Answer, ProposeError>>),
    Read(Receiver<Result<u64, ProposeError>>, Vec<ServiceName>),
    /// A read that shows whether an unknown lease is lost.
    Lost(Receiver<Result<u64, ProposeError>>, u64, LeaseKey),
    Change(Receiver<Result<Option<u64>, ProposeError>>),
}

/// Acks that are being collected from all replicas.
pub(super) struct Gathering {
    id: u64,
    path: Vec<Node>,
    services: Vec<ServiceName>,
    revision: u64,
    since: u64,
    members: Vec<(u64, u64)>,
    waits_for: BTreeSet<u64>,
    acks: ClusterAcks,
    is_behind: bool,
}

impl Host {
    /// Handles a request. Returns the input for the engine, if there is any.
    pub(super) fn serve(&mut self, call: Call) -> Option<Input> {
        let Call { id, path, request } = call;
        let relayed = path.len() > 1;
        let (here, leader) = match self.serving() {
            Serving::Yes => (self.leads(), self.leader_id),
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
                self.done.out.answer(id, path, reply);
            }
            Request::Totals(services) => {
                let reply = Reply::Totals(self.id(), self.totals(&services));
                self.done.out.answer(id, path, reply);
            }
            Request::Move(command) => return Some(self.propose_move(command)),
            // The sender has given up, and this has cancelled the call.
            Request::Change { until, .. } if until < self.now => {}
            Request::Change { change, .. } if here => return Some(self.change(id, path, change)),
            Request::Transfer(to) if here => {
                let (reply, _answer) = channel();
                return Some(Input::TransferLeadership(Some(to), reply));
            }
            Request::WasRemoved(disk_id) => {
                let word = self.word_on(disk_id);
                self.done.out.answer(id, path, Reply::Removed(word));
            }
            // A replica that waits to join knows no members.
            Request::IsVoter(_) if self.replica().membership().is_empty() => {}
            Request::IsVoter(replica) => {
                let is_voter = self.replica().roles().voters.contains(&replica);
                self.done
                    .out
                    .answer(id, path, Reply::Voter(replica, is_voter));
            }
            request if !relayed && leader != 0 && leader != self.id() => {
                let mut path = path;
                path.push(Node::Replica(self.id()));
                let call = Call { id, path, request };
                let to = Node::Replica(leader);
                self.done.out.sends.push((to, Packet::Call(call)));
            }
            Request::Change { .. } => {
                self.done.out.answer(id, path, Reply::NotDone);
            }
            Request::Renew { .. } | Request::Broken { .. } | Request::Transfer(_) => {}
        }
        None
    }

    /// Renews a lease as `lessor_task` does. A missing lease counts as lost only if a read confirms
    /// it.
    fn renew(&mut self, id: u64, path: Vec<Node>, via: u64, key: LeaseKey) -> Option<Input> {
        let missing = (self.observer.lessor().inner).renew(via, std::slice::from_ref(&key))?;
        if missing.is_empty() {
            let reply = self.renewed(&key, false);
            self.done.out.answer(id, path, reply);
            return None;
        }
        let (reply, answer) = channel();
        let what = What::Lost(answer, via, key);
        self.asked.push(Asked {
            id,
            path,
            until: self.now + OUTCOME_MS,
            what,
        });
        Some(Input::Read(reply))
    }

    /// Changes the members as `grpc::members` does. A leader hands leadership over before it is
    /// removed or replaced.
    fn change(&mut self, id: u64, path: Vec<Node>, change: Change) -> Input {
        let own = self.id();
        let makes_way = match change {
            Change::Add { .. } => false,
            Change::Promote { replacing, .. } => replacing == Some(own),
            Change::Remove { id, .. } | Change::RemoveDisk { id, .. } => {
                id == own && self.replica().roles().voters != [own]
            }
        };
        if makes_way {
            self.done.out.answer(id, path, Reply::NotDone);
            let (reply, _answer) = channel();
            return Input::TransferLeadership(None, reply);
        }
        let (reply, answer) = channel();
        let what = What::Change(answer);
        self.asked.push(Asked {
            id,
            path,
            until: self.now + OUTCOME_MS,
            what,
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
        let (reply, answer) = channel();
        let what = What::Proposal(answer);
        self.asked.push(Asked {
            id,
            path,
            until: self.now + OUTCOME_MS,
            what,
        });
        Input::Propose(vec![(bytes, reply)])
    }

    fn read(&mut self, id: u64, path: Vec<Node>, services: Vec<ServiceName>) -> Option<Input> {
        if self.setup.planted == Some(Planted::ReadWithoutBarrier) && self.is_caught_up {
            let applied = self.engine.registry().borrow().applied().index;
            let reads = self.routes(&services);
            self.done.out.answer(id, path, Reply::Read(applied, reads));
            return None;
        }
        let (reply, answer) = channel();
        let what = What::Read(answer, services);
        self.asked.push(Asked {
            id,
            path,
            until: self.now + OUTCOME_MS,
            what,
        });
        Some(Input::Read(reply))
    }

    /// Sends the answers that are ready.
    pub(super) fn answer_asked(&mut self) -> Result<(), FatalError> {
        for mut asked in std::mem::take(&mut self.asked) {
            let reply = match &mut asked.what {
                What::Proposal(answer) => match answer.try_recv() {
                    Err(TryRecvError::Empty) if self.is_told_too_early() => Some(Reply::NotDone),
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(Answer { index, result })) => Some(Reply::Decided { index, result }),
                    Ok(Err(ProposeError::Unknown { .. })) => Some(Reply::Unknown),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                What::Read(answer, services) => match answer.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(index)) => Some(Reply::Read(index, self.routes(services))),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                What::Change(answer) => match answer.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(index)) => Some(Reply::Changed(index)),
                    Ok(Err(ProposeError::Unknown { .. })) => Some(Reply::Unknown),
                    Ok(Err(ProposeError::Members(_))) => Some(Reply::Refused),
                    Ok(Err(_)) | Err(TryRecvError::Closed) => Some(Reply::NotDone),
                },
                What::Lost(answer, via, key) => match answer.try_recv() {
                    Err(TryRecvError::Empty) => None,
                    Ok(Ok(_)) => {
                        let renewed = self
                            .observer
                            .lessor()
                            .inner
                            .renew(*via, std::slice::from_ref(key));
                        // Without an answer, the instance asks again.
                        let Some(missing) = renewed else { continue };
                        Some(self.renewed(key, !missing.is_empty()))
                    }
                    Ok(Err(_)) | Err(TryRecvError::Closed) => continue,
                },
            };
            match reply {
                None if asked.until <= self.now => {
                    self.done.out.answer(asked.id, asked.path, Reply::Unknown);
                }
                None => self.asked.push(asked),
                Some(reply) => self.done.out.answer(asked.id, asked.path, reply),
            }
        }
        Ok(())
    }

    fn is_told_too_early(&self) -> bool {
        self.setup.planted == Some(Planted::UnknownIsFailed) && self.leader_id == 0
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
                route: what_it_asks(service.route()?),
                policy: service.route()?.policy,
                instances: service
                    .instances()
                    .map(|instance| instance.id().clone())
                    .collect(),
                groups: groups.collect(),
            })
        });
        found.collect()
    }

    /// A caller opens a watch stream. `newest` is the last position that any replica has applied.
    pub(crate) fn open_stream(&mut self, stream: u64, newest: Position) {
        let serves_all = self.setup.planted == Some(Planted::ServesBeforeCaughtUp);
        if !self.is_caught_up && !serves_all || self.stopping {
            self.done.flows.push((stream, None));
            return;
        }
        let views = Arc::clone(&self.observer.views);
        let origin = ReplicaInfo {
            replica: self.id(),
            cluster: cluster_id(&self.setup.founders),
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
        // Otherwise the new stream would not be polled.
        self.news.0.store(true, Ordering::Relaxed);
    }

    /// How long the registry still counts as new, as in `grpc::context`. Only the process that
    /// founded the registry knows it.
    fn warmup_remaining(&self) -> Option<Duration> {
        let left = NEW_FOR.checked_sub(self.uptime())?;
        (self.has_founded && !left.is_zero()).then_some(left)
    }

    /// Handles a message from a caller on its stream.
    pub(crate) fn ask_on_stream(&mut self, stream: u64, request: WatchRequest) {
        let age = Duration::from_millis(self.now - self.started);
        let Some(watching) = self.streams.get_mut(&stream) else {
            return;
        };
        match watching.handle_request(age, request) {
            Ok(None) => {}
            Ok(Some(kind)) => self.say(stream, Some(kind)),
            Err(_) => self.end_stream(stream),
        }
        self.news.0.store(true, Ordering::Relaxed);
        self.tell_news();
    }

    /// The replica ends a stream.
    fn end_stream(&mut self, stream: u64) {
        self.drop_stream(stream);
        self.done.flows.push((stream, None));
    }

    /// Removes a stream as `watch_body::Session` does. Its caller counts for a while longer,
    /// whichever side ended the stream.
    pub(crate) fn drop_stream(&mut self, stream: u64) {
        if let Some(mut watching) = self.streams.remove(&stream) {
            watching.stream_broke(self.uptime());
        }
    }

    pub(super) fn uptime(&self) -> Duration {
        Duration::from_millis(self.now - self.started)
    }

    /// Whether a stream is open at this replica.
    pub(crate) fn has_stream(&self, stream: u64) -> bool {
        self.streams.contains_key(&stream)
    }

    pub(super) fn say_goodbye(&mut self) {
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        for stream in streams {
            self.say(
                stream,
                Some(watch_response::Kind::GoingAway(GoingAway::default())),
            );
            self.drop_stream(stream);
        }
    }

    pub(super) fn say_cut_off(&mut self, cut_off: bool) {
        if self.cut_off == cut_off {
            return;
        }
        self.cut_off = cut_off;
        let streams: Vec<u64> = self.streams.keys().copied().collect();
        for stream in streams {
            self.say(stream, None);
        }
    }

    fn say(&mut self, stream: u64, kind: Option<watch_response::Kind>) {
        let possibly_stale = self.cut_off;
        let response = WatchResponse {
            kind,
            possibly_stale,
        };
        self.done.flows.push((stream, Some(response)));
    }

    /// Sends the new messages of all streams.
    pub(super) fn tell_news(&mut self) {
        while self.news.0.swap(false, Ordering::Relaxed) {
            let context = Context::from_waker(&self.waker);
            let mut said = Vec::new();
            for (stream, watching) in &mut self.streams {
                while let Poll::Ready(news) = watching.poll_update(&context) {
                    said.push((*stream, news.decoded(self.cut_off)));
                }
            }
            for (stream, arrived) in said {
                let arrived = arrived.expect("what production encodes can be decoded");
                self.done.flows.push((stream, Some(arrived)));
            }
        }
    }

    fn observe(&self, services: &[ServiceName]) -> Observed {
        Observed {
            from: self.id(),
            confirmed: self.confirmations(services),
            members: self.member_ids().collect(),
        }
    }

    fn member_ids(&self) -> impl Iterator<Item = u64> + '_ {
        let members = self.engine.replica().membership().iter();
        members.map(|(id, _)| id)
    }

    fn confirmations(&self, services: &[ServiceName]) -> Vec<Confirmed> {
        let mut all = Vec::new();
        for service in services {
            for confirmation in self.callers.confirmations(self.uptime(), service) {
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
        let waits_for: BTreeSet<u64> = match self.setup.planted {
            Some(Planted::AcksOfOneReplica) => BTreeSet::new(),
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
        // With the planted bug, members that were not asked count as if they had no callers.
        for member in self.member_ids().filter(|id| !waits_for.contains(id)) {
            acks.add_answer(member, AcksResponse::default());
        }
        self.gathering.insert(
            number,
            Gathering {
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

    /// Handles the confirmations that another replica has received.
    pub(super) fn observed(&mut self, number: u64, observed: Observed) {
        let Some(gathering) = self.gathering.get_mut(&number) else {
            return;
        };
        let from = observed.from;
        let acks = observed.confirmed.into_iter().map(|confirmed| CallerAck {
            caller_id: confirmed.caller_id,
            service: confirmed.service.to_string(),
            replica: from,
            revision: confirmed.revision,
            ..CallerAck::default()
        });
        let answer = AcksResponse {
            acks: acks.collect(),
            members: observed.members.into_iter().collect(),
            ..AcksResponse::default()
        };
        gathering.acks.add_answer(from, answer);
        gathering.waits_for.remove(&from);
        if gathering.waits_for.is_empty() {
            self.tell_acks(number);
        }
    }

    fn tell_acks(&mut self, number: u64) {
        let Some(gathering) = self.gathering.remove(&number) else {
            return;
        };
        let acks = gathering.acks.acks(&gathering.services, gathering.revision);
        let tally = Tally {
            since: gathering.since,
            members: gathering.members,
            // The simulation does not model which callers a silent replica has.
            is_complete: acks.complete() && !gathering.is_behind && gathering.waits_for.is_empty(),
        };
        let reply = Reply::Acks(tally);
        self.done.out.answer(gathering.id, gathering.path, reply);
    }

    pub(super) fn end_gathering(&mut self) {
        let late: Vec<u64> = (self.gathering.iter())
            .filter(|(_, gathering)| gathering.since + GATHER_MS <= self.now)
            .map(|(number, _)| *number)
            .collect();
        for number in late {
            self.tell_acks(number);
        }
    }
}
