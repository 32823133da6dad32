//! The protocol of one watch stream, without socket or clock.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use trimtab_load::dependencies::Source;
use trimtab_load::load::called;
use trimtab_proto::REPORTED_INSTANCES_MAX;
use trimtab_proto::v1::{
    Absent, Hello, LoadReports, Subscribe, Unchanged, WatchRequest, WatchResponse, Welcome,
    watch_request, watch_response,
};
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::printable::chosen_name;
use trimtab_registry::rejection::Invalid;
use trimtab_tls::Identity;

use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::{ConnectedCallers, ConnectionId};
use crate::callers::reports;
use crate::callers::reports::report_limit::{REPORT_INTERVAL, ReportLimit};
use crate::callers::reports::totals::{Reports, Subject};
use crate::callers::views::encoded_view::PublishedView;
use crate::callers::views::notifier::Notifier;
use crate::callers::views::store::{Subscription, Views};
use crate::errors::from_invalid;
use crate::{convert, sparse_map};

pub const SUBSCRIPTIONS_MAX: usize = 1_024;
pub const LOADS_PER_REPORT_MAX: usize = 1_024;

const CALLER_NAME_BYTES_MAX: usize = 128;

/// The encoded field `possibly_stale = true` of a `WatchResponse`.
const STALE_FIELD: [u8; 2] = [5 << 3, 1];

/// Facts about the replica in the first answer of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaInfo {
    pub replica: u64,
    pub cluster: u64,
    /// Time for which the registry still counts as new.
    pub new_for: Option<Duration>,
    /// The cluster whose snapshot this one was restored from; 0 for none.
    pub restored_from: u64,
    /// Whether the replica had all confirmed changes when the stream began.
    pub is_current: bool,
}

#[derive(Debug)]
pub struct WatchStream {
    replica: ReplicaInfo,
    client: Arc<ClientConnection>,
    views: Arc<Views>,
    callers: Arc<ConnectedCallers>,
    reports: Arc<Reports>,
    notifier: Arc<Notifier>,
    services: HashMap<ServiceName, WatchedService>,
    connection: Option<ConnectionId>,
    report_limit: ReportLimit,
    /// The release whose calls the reports have.
    source: Source,
}

#[derive(Debug)]
struct WatchedService {
    subscription: Subscription,
    takes_deltas: bool,
    /// The view that the caller had when it subscribed, until the first answer.
    known_view: Option<Subscribe>,
    sent_revision: Option<u64>,
    /// The newest revision of any answer. An ack of a later one is not valid.
    newest_revision: u64,
}

#[derive(Clone, Debug)]
pub enum Update {
    /// An answer to many callers: encoded once, in a gRPC frame.
    Shared(Bytes),
    /// An answer to one caller.
    Own(Box<watch_response::Kind>),
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.callers.disconnect(connection);
        }
    }
}

impl WatchStream {
    pub fn new(
        replica: ReplicaInfo,
        client: Arc<ClientConnection>,
        views: Arc<Views>,
        callers: Arc<ConnectedCallers>,
        reports: Arc<Reports>,
    ) -> WatchStream {
        WatchStream {
            notifier: Arc::new(Notifier::new(client.address)),
            replica,
            client,
            views,
            callers,
            reports,
            services: HashMap::new(),
            connection: None,
            report_limit: ReportLimit::default(),
            source: Source::default(),
        }
    }

    /// Wakes the task of this stream.
    pub fn notifier(&self) -> &Arc<Notifier> {
        &self.notifier
    }

    /// Whether the caller has got its first answer.
    pub(super) fn is_welcomed(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn subscriptions(&self) -> usize {
        self.services.len()
    }

    pub fn stream_broke(&mut self, now: Duration) {
        if let Some(connection) = self.connection.take() {
            self.callers.broke(now, connection, self.client.identity());
        }
    }

    /// The next update. Services are sent in the order of their changes.
    pub fn poll_update(&mut self, context: &Context<'_>) -> Poll<Update> {
        self.notifier.set_waker(context);
        while let Some(service) = self.notifier.pop() {
            let watched = self.services.get_mut(&service);
            let is_current = self.replica.is_current;
            let update = watched.and_then(|watched| watched.next_update(&service, is_current));
            if let Some(update) = update {
                return Poll::Ready(update);
            }
        }
        Poll::Pending
    }

    /// Handles a request. Some requests have an answer.
    pub fn handle_request(
        &mut self,
        now: Duration,
        request: WatchRequest,
    ) -> Result<Option<watch_response::Kind>, Status> {
        let Some(connection) = self.connection else {
            return match request.kind {
                Some(watch_request::Kind::Hello(hello)) => self.handle_hello(hello).map(Some),
                _ => Err(from_invalid(Invalid::new(
                    "kind",
                    "",
                    "must be hello in the first message of a watch stream",
                ))),
            };
        };

        match request.kind {
            Some(watch_request::Kind::Subscribe(subscribe)) => {
                self.subscribe(connection, subscribe)?;
            }
            Some(watch_request::Kind::Unsubscribe(unsubscribe)) => {
                let service = ServiceName::parse(&unsubscribe.service).map_err(from_invalid)?;
                self.services.remove(&service);
                sparse_map::shrink(&mut self.services);
                self.notifier.forget(&service);
                self.callers.unsubscribe(connection, &service);
            }
            Some(watch_request::Kind::Ack(ack)) => {
                let service = ServiceName::parse(&ack.service).map_err(from_invalid)?;
                let newest = self
                    .services
                    .get(&service)
                    .map(|watched| watched.newest_revision);
                if newest.is_some_and(|newest| ack.revision <= newest) {
                    self.callers.confirm(connection, &service, ack.revision);
                }
            }
            Some(watch_request::Kind::LoadReports(reports)) => {
                self.report(now, connection, &reports)?;
            }
            Some(watch_request::Kind::Hello(_)) => {
                return Err(from_invalid(Invalid::new(
                    "kind",
                    "hello",
                    "must be sent once",
                )));
            }
            // A request of a newer client. It is ignored.
            None => {}
        }
        Ok(None)
    }

    fn handle_hello(&mut self, hello: Hello) -> Result<watch_response::Kind, Status> {
        // The id has the same rules as that of an instance.
        InstanceId::parse(&hello.caller_id)
            .map_err(|invalid| from_invalid(invalid.at("hello.caller_id")))?;
        if hello.name.len() > CALLER_NAME_BYTES_MAX {
            return Err(from_invalid(Invalid::new(
                "hello.name",
                hello.name,
                "must be at most 128 bytes",
            )));
        }
        if hello.secret == 0 && !hello.observer && self.client.identity().is_some() {
            let rule =
                "must be a random number; otherwise other clients can acknowledge for this caller";
            return Err(from_invalid(Invalid::new("hello.secret", 0, rule)));
        }

        self.client
            .add_use(|| format!("caller {}", chosen_name(&hello.name)));
        let caller_id = self.client.with_owner(hello.caller_id);
        let name = self.client.own_id(&hello.name);
        self.source = self.client.source_of_calls(&hello.part_of);

        let callers = &self.callers;
        self.connection = Some(if hello.observer {
            callers.connect_observer()
        } else {
            let connection = callers.connect_client(caller_id, hello.secret, name);
            if hello.is_link {
                callers.mark_as_link(connection);
            }
            callers.set_details(
                connection,
                &chosen_name(&hello.zone),
                self.source.release.clone(),
            );
            connection
        });

        Ok(watch_response::Kind::Welcome(Welcome {
            replica_id: self.replica.replica,
            report_interval: Some(convert::duration(REPORT_INTERVAL)),
            cluster_id: self.replica.cluster,
            new_for: self.replica.new_for.map(convert::duration),
            restored_from: self.replica.restored_from,
            is_current: self.replica.is_current,
        }))
    }

    fn subscribe(
        &mut self,
        connection: ConnectionId,
        mut request: Subscribe,
    ) -> Result<(), Status> {
        // The request is stored. A field that was sent twice keeps the memory of its first value.
        let service = ServiceName::parse(&mem::take(&mut request.service)).map_err(from_invalid)?;
        if !self.services.contains_key(&service) && self.services.len() >= SUBSCRIPTIONS_MAX {
            return Err(Status::resource_exhausted(format!(
                "a watch stream has at most {SUBSCRIPTIONS_MAX} services; open another stream"
            )));
        }

        match self.services.get_mut(&service) {
            Some(watched) => watched.begin(request),
            None => {
                self.callers.subscribe(connection, service.clone());
                let subscription = self.views.subscribe(&service, &self.notifier);
                let watched = WatchedService {
                    subscription,
                    takes_deltas: request.takes_deltas,
                    known_view: Some(request),
                    sent_revision: None,
                    newest_revision: 0,
                };
                self.services.insert(service, watched);
            }
        }
        Ok(())
    }

    fn report(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        reports: &LoadReports,
    ) -> Result<(), Status> {
        if !self.report_limit.allows(now) {
            return Ok(());
        }
        if reports.loads.len() > LOADS_PER_REPORT_MAX {
            return Err(from_invalid(Invalid::new(
                "load_reports.loads",
                reports.loads.len(),
                "must have at most 1,024 entries",
            )));
        }

        let mut loads = Vec::new();
        let mut in_flight = Vec::new();
        for reported in &reports.loads {
            let service = ServiceName::parse(&reported.service).map_err(from_invalid)?;
            let called = called(&reported.group).map_err(from_invalid)?;
            // Reports about unknown groups are not counted, so that a caller cannot fill the memory
            // with names.
            let latest = self.views.latest(&service);
            let exists = match &called {
                Some(group) => latest.has_group(group),
                None => latest.present().is_some(),
            };
            let is_known = exists && self.services.contains_key(&service);
            if is_known && let Some(present) = latest.present() {
                let load = reports::convert::load(reported).map_err(from_invalid)?;
                let subject = Subject::new(&present.view, called.clone());
                loads.push((subject.by_rule(reported.by_rule), load));
            }
            if let Some(group) = called {
                let calls = if is_known { reported.in_flight } else { 0 };
                let service = latest.group_of().cloned().unwrap_or(service);
                in_flight.push(((service, group), calls));
            }
        }

        for failed in reports.instance_errors.iter().take(REPORTED_INSTANCES_MAX) {
            let service = ServiceName::parse(&failed.service).map_err(from_invalid)?;
            let instance = InstanceId::parse(&failed.instance_id).map_err(from_invalid)?;
            let latest = self.views.latest(&service);
            if self.services.contains_key(&service)
                && let Some(present) = latest.present()
                && let Some(found) = present.view.instances.get(&instance)
            {
                let subject = Subject {
                    instance: Some(instance),
                    ..Subject::new(&present.view, Some(found.group().clone()))
                        .by_rule(failed.by_rule)
                };
                loads.push((subject, reports::convert::instance_load(failed).into()));
            }
        }

        let identity = self.client.identity().map(Identity::as_str);
        self.reports.count_dependencies(
            now,
            &self.source,
            loads.iter().map(|(subject, calls)| (subject, calls)),
        );
        self.reports.report(now, identity, loads);
        self.callers.set_in_flight(connection, in_flight);
        Ok(())
    }
}

impl WatchedService {
    /// Starts again after another subscribe request of the caller.
    fn begin(&mut self, request: Subscribe) {
        self.takes_deltas = request.takes_deltas;
        self.known_view = Some(request);
        self.sent_revision = None;
        self.subscription.notify();
    }

    /// The update for the current state of the service. `None` if this replica is behind the
    /// caller. If `is_current`, the caller has a newer view only from a replica that was not one of
    /// the cluster.
    fn next_update(&mut self, service: &ServiceName, is_current: bool) -> Option<Update> {
        let published = self.subscription.latest();
        let revision = published.revision();

        if let Some(known_view) = &self.known_view {
            if revision < known_view.known_revision && !is_current {
                return None;
            }
            let mut known_view = self.known_view.take()?;
            if revision < known_view.known_revision {
                known_view.known_revision = 0;
            }
            self.newest_revision = revision;
            if published
                .present()
                .is_some_and(|present| has_view(present, &known_view))
            {
                self.sent_revision = Some(revision);
                let unchanged = watch_response::Kind::Unchanged(Unchanged {
                    service: service.to_string(),
                    revision,
                });
                return Some(Update::own(unchanged));
            }
            // If the caller has another view of that revision, it detects that by the digest of the
            // delta.
            self.sent_revision = Some(known_view.known_revision).filter(|known| *known > 0);
        } else if self.sent_revision == Some(revision) {
            // The caller was woken for a view that it has read already.
            return None;
        }

        self.newest_revision = revision;
        let Some(present) = published.present() else {
            self.sent_revision = None;
            return Some(Update::own(watch_response::Kind::Absent(Absent {
                service: service.to_string(),
                revision,
            })));
        };

        let sent_revision = self.sent_revision.replace(revision);
        let delta = match sent_revision {
            Some(sent_revision) if self.takes_deltas => present.delta_since(sent_revision),
            _ => None,
        };
        Some(Update::Shared(
            delta.unwrap_or_else(|| present.encoded().frame.clone()),
        ))
    }
}

/// Whether the caller has this view.
fn has_view(present: &PublishedView, known_view: &Subscribe) -> bool {
    present.view.revision.0 == known_view.known_revision
        && match known_view.known_digest {
            0 => present.encoded().update.checksum == known_view.known_checksum,
            digest => present.digest() == digest,
        }
}

impl Update {
    /// An answer to one caller.
    pub(super) fn own(kind: watch_response::Kind) -> Update {
        Update::Own(Box::new(kind))
    }

    /// The encoded answer in a gRPC frame.
    pub fn framed(self, possibly_stale: bool) -> Bytes {
        match self {
            Update::Shared(frame) if !possibly_stale => frame,
            Update::Shared(frame) => convert::frame_with(&frame, &STALE_FIELD),
            Update::Own(kind) => convert::frame(&WatchResponse {
                kind: Some(*kind),
                possibly_stale,
            }),
        }
    }

    /// The decoded answer, for tests and the simulation.
    pub fn arrived(self, possibly_stale: bool) -> Option<WatchResponse> {
        let frame = self.framed(possibly_stale);
        WatchResponse::decode(frame.slice(convert::FRAME_HEAD_BYTES..)).ok()
    }
}
