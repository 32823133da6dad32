//! The server-side state machine for a watch stream.
//!
//! A caller sends `Hello`, subscribes to services, and then sends acks and load reports. The server
//! responds with a view or delta whenever a subscribed service changes.
//!
//! This module performs no I/O, so the simulation can drive it. The current time is passed in as
//! `now`, a `Duration` since the replica started.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tracing::debug;
use trimtab_load::dependencies::Source;
use trimtab_load::load::parse_target_group;
use trimtab_proto::REPORTED_INSTANCES_MAX;
use trimtab_proto::v1::{
    Absent, GroupLoad, Hello, LoadReports, Subscribe, Unchanged, WatchRequest, WatchResponse,
    Welcome, watch_request, watch_response,
};
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::printable::sanitize_client_name;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::replica::ReplicaId;
use trimtab_tls::Identity;

use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::{ConnectedCallers, ConnectionId};
use crate::callers::reports;
use crate::callers::reports::report_limit::{REPORT_INTERVAL, ReportLimit};
use crate::callers::reports::totals::{ReportedLoad, Reports, Subject};
use crate::callers::views::encoded_view::PublishedView;
use crate::callers::views::notifier::Notifier;
use crate::callers::views::store::{Subscription, Views};
use crate::errors::from_invalid;
use crate::{convert, sparse_map};

pub const SUBSCRIPTIONS_MAX: usize = 1_024;
pub const LOADS_PER_REPORT_MAX: usize = 1_024;

const CALLER_NAME_BYTES_MAX: usize = 128;

/// The field number of `WatchResponse.possibly_stale`.
const STALE_FIELD_NUMBER: u8 = 5;

/// The Protobuf encoding of `possibly_stale = true`: the tag (field number and varint wire type 0),
/// followed by the value.
const STALE_FIELD: [u8; 2] = [STALE_FIELD_NUMBER << 3, 1];

/// Replica details sent in a stream's `Welcome` message.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaInfo {
    pub replica: ReplicaId,
    pub cluster: u64,
    /// Time left in a new registry's warmup period.
    pub warmup_remaining: Option<Duration>,
    /// The ID of the cluster that this one was restored from, or 0 if none.
    pub restored_from: u64,
    /// Whether the replica had applied all committed changes when the stream opened.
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
    /// The caller's entry in `callers`, or `None` until it sends `Hello`.
    connection: Option<ConnectionId>,
    report_limit: ReportLimit,
    /// The release that this stream's reported traffic originates from.
    source: Source,
}

#[derive(Debug)]
struct WatchedService {
    subscription: Subscription,
    accepts_deltas: bool,
    /// The view that the caller already had when it subscribed. Cleared by the first update.
    known_view: Option<Subscribe>,
    /// The base revision for the next delta, or `None` if the caller needs a full view.
    sent_revision: Option<u64>,
    /// The latest revision sent. Acks for higher revisions are ignored.
    latest_revision: u64,
}

/// A load report's entries, validated against the current views.
#[derive(Default)]
struct ValidatedReport {
    loads: Vec<(Subject, ReportedLoad)>,
    /// In-flight request counts by group.
    in_flight: Vec<((ServiceName, GroupName), u64)>,
}

#[derive(Clone, Debug)]
pub enum Update {
    /// A pre-encoded gRPC frame shared between callers.
    Shared(Bytes),
    /// A response specific to one caller.
    Owned(Box<watch_response::Kind>),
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

    /// Returns the notifier that wakes this stream's task.
    pub fn notifier(&self) -> &Arc<Notifier> {
        &self.notifier
    }

    /// Returns whether the `Hello`/`Welcome` handshake has completed.
    pub(super) fn has_sent_welcome(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn subscriptions(&self) -> usize {
        self.services.len()
    }

    pub fn on_disconnect(&mut self, now: Duration) {
        if let Some(connection) = self.connection.take() {
            self.callers
                .mark_broken(now, connection, self.client.identity());
        }
    }

    /// Polls for the next update. Services are sent in the order in which they changed.
    pub fn poll_update(&mut self, context: &Context<'_>) -> Poll<Update> {
        self.notifier.set_waker(context);
        while let Some(service) = self.notifier.pop() {
            let watched = self.services.get_mut(&service);
            let is_current = self.replica.is_current;
            let update = watched.and_then(|watched| watched.next_update(&service, is_current));
            if let Some(update) = update {
                debug!(%service, "sending update");
                return Poll::Ready(update);
            }
        }
        Poll::Pending
    }

    /// Handles a request and returns its immediate response, if it has one.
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
                debug!(%service, "unsubscribed");
                self.services.remove(&service);
                sparse_map::shrink(&mut self.services);
                self.notifier.forget(&service);
                self.callers.unsubscribe(connection, &service);
            }
            Some(watch_request::Kind::Ack(ack)) => {
                let service = ServiceName::parse(&ack.service).map_err(from_invalid)?;
                // Ignore acks for revisions that this stream hasn't sent yet.
                if let Some(watched) = self.services.get(&service)
                    && ack.revision <= watched.latest_revision
                {
                    debug!(%service, revision = ack.revision, "update acknowledged");
                    self.callers.confirm(connection, &service, ack.revision);
                }
            }
            Some(watch_request::Kind::LoadReports(reports)) => {
                self.record_load_report(now, connection, &reports)?;
            }
            Some(watch_request::Kind::Hello(_)) => {
                return Err(from_invalid(Invalid::new(
                    "kind",
                    "hello",
                    "must only be sent once",
                )));
            }
            // Ignore unknown request types from newer clients.
            None => {}
        }
        Ok(None)
    }

    fn handle_hello(&mut self, hello: Hello) -> Result<watch_response::Kind, Status> {
        // Caller IDs have the same syntax as instance IDs.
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
            let rule = "must be a nonzero random number so that other clients cannot ack on this \
                 caller's behalf";
            return Err(from_invalid(Invalid::new("hello.secret", 0, rule)));
        }

        self.client
            .add_use(|| format!("caller {}", sanitize_client_name(&hello.name)));
        let caller_id = self.client.append_identity(hello.caller_id);
        let name = self.client.qualified_id(&hello.name);
        self.source = self.client.source_of_requests(&hello.part_of);
        debug!(caller = ?name, observer = hello.observer, "watch started");

        if hello.observer {
            self.connection = Some(self.callers.connect_observer());
        } else {
            let connection = self.callers.connect_client(caller_id, hello.secret, name);
            if hello.is_link {
                self.callers.mark_as_link(connection);
            }
            let zone = sanitize_client_name(&hello.zone);
            self.callers
                .set_details(connection, &zone, self.source.release.clone());
            self.connection = Some(connection);
        }

        Ok(watch_response::Kind::Welcome(Welcome {
            replica_id: self.replica.replica.0,
            report_interval: Some(convert::duration(REPORT_INTERVAL)),
            cluster_id: self.replica.cluster,
            warmup_remaining: self.replica.warmup_remaining.map(convert::duration),
            restored_from: self.replica.restored_from,
            is_current: self.replica.is_current,
        }))
    }

    fn subscribe(
        &mut self,
        connection: ConnectionId,
        mut request: Subscribe,
    ) -> Result<(), Status> {
        // Take the name out of the request so that its buffer is freed, since the request itself is
        // kept as `known_view`. Even a short name can have a large buffer: if a client sends the
        // field twice, the decoder reuses the first value's allocation.
        let name = mem::take(&mut request.service);
        let service = ServiceName::parse(&name).map_err(from_invalid)?;

        if !self.services.contains_key(&service) && self.services.len() >= SUBSCRIPTIONS_MAX {
            return Err(Status::resource_exhausted(format!(
                "too many services on this watch stream (limit {SUBSCRIPTIONS_MAX}); open \
                 another stream"
            )));
        }

        debug!(%service, "subscribed");
        match self.services.get_mut(&service) {
            Some(watched) => watched.restart(request),
            None => {
                self.callers.subscribe(connection, service.clone());
                let subscription = self.views.subscribe(&service, &self.notifier);
                let watched = WatchedService {
                    subscription,
                    accepts_deltas: request.accepts_deltas,
                    known_view: Some(request),
                    sent_revision: None,
                    latest_revision: 0,
                };
                self.services.insert(service, watched);
            }
        }
        Ok(())
    }

    /// Records a load report. If any entry is invalid, nothing is recorded.
    fn record_load_report(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        reports: &LoadReports,
    ) -> Result<(), Status> {
        // Drop reports over the rate limit to bound per-stream work, but keep the stream open so
        // that the caller still receives views.
        if !self.report_limit.try_acquire(now) {
            return Ok(());
        }
        if reports.loads.len() > LOADS_PER_REPORT_MAX {
            return Err(from_invalid(Invalid::new(
                "load_reports.loads",
                reports.loads.len(),
                "must have at most 1,024 entries",
            )));
        }

        let mut validated = ValidatedReport::default();
        for group_load in &reports.loads {
            self.add_group_load(&mut validated, group_load)?;
        }

        let identity = self.client.identity().map(Identity::as_str);
        let caller = self.client.caller_name(&self.source);
        let loads = validated
            .loads
            .iter()
            .map(|(subject, requests)| (subject, requests));
        self.reports
            .record_dependencies(now, caller, &self.source, loads.clone());
        self.reports.record_caller(now, caller, loads);
        self.reports.record_report(now, identity, validated.loads);
        self.callers.set_in_flight(connection, validated.in_flight);
        Ok(())
    }

    /// Adds one group's load to `validated`.
    ///
    /// The load only counts if the group exists and the stream subscribes to its service, so that a
    /// caller can't exhaust memory with made-up names. The same goes for each of its instances.
    fn add_group_load(
        &self,
        validated: &mut ValidatedReport,
        group_load: &GroupLoad,
    ) -> Result<(), Status> {
        let service = ServiceName::parse(&group_load.service).map_err(from_invalid)?;
        // The group is empty for requests that found no instance.
        let group = parse_target_group(&group_load.group).map_err(from_invalid)?;
        let latest = self.views.latest(&service);

        let mut requests_in_flight = 0;
        if self.services.contains_key(&service)
            && let Some(present) = latest.present()
            && group.as_ref().is_none_or(|group| latest.has_group(group))
        {
            let load = reports::convert::load(group_load).map_err(from_invalid)?;
            let subject = Subject::new(&present.view, group.clone()).by_rule(group_load.by_rule);

            let mut unassigned = load.load;
            for reported in group_load.instances.iter().take(REPORTED_INSTANCES_MAX) {
                let id = InstanceId::parse(&reported.instance_id).map_err(from_invalid)?;
                let instance = present.view.instances.get(&id);
                if instance.is_some_and(|instance| Some(instance.group()) == group.as_ref()) {
                    let subject = Subject {
                        instance: Some(id),
                        ..subject.clone()
                    };
                    let load = reports::convert::instance_load(reported, &mut unassigned);
                    validated.loads.push((subject, load.into()));
                }
            }
            validated.loads.push((subject, load));
            requests_in_flight = group_load.in_flight;
        }

        // Record 0 for an ignored group, to clear its previous in-flight count.
        if let Some(group) = group {
            // Attribute requests for `GROUP.SERVICE` to the parent service.
            let service = latest.group_of().cloned().unwrap_or(service);
            validated
                .in_flight
                .push(((service, group), requests_in_flight));
        }
        Ok(())
    }
}

impl WatchedService {
    /// Resets the subscription when the caller resubscribes.
    fn restart(&mut self, request: Subscribe) {
        self.accepts_deltas = request.accepts_deltas;
        self.known_view = Some(request);
        self.sent_revision = None;
        self.subscription.notify();
    }

    /// Returns the update that brings the caller up to date. Returns `None` if the caller already
    /// has the latest view or is ahead of this replica.
    ///
    /// `is_current` is whether this replica had applied all committed changes when the stream
    /// opened.
    fn next_update(&mut self, service: &ServiceName, is_current: bool) -> Option<Update> {
        let published = self.subscription.latest();
        let revision = published.revision();

        // If the caller is ahead of this replica, send nothing until we catch up, since its view
        // probably came from a more up-to-date replica. The exception is when we were already
        // caught up (`is_current`). In that case, this cluster never committed the caller's
        // revision, so its view must be replaced.
        if !is_current
            && let Some(known_view) = &self.known_view
            && known_view.known_revision > revision
        {
            return None;
        }

        if let Some(known_view) = self.known_view.take() {
            // This is the first update since the caller subscribed.
            if let Some(present) = published.present()
                && has_view(present, &known_view)
            {
                self.latest_revision = revision;
                self.sent_revision = Some(revision);
                return Some(Update::owned(watch_response::Kind::Unchanged(Unchanged {
                    service: service.to_string(),
                    revision,
                })));
            }
            self.sent_revision = delta_base(&known_view, revision);
        } else if self.sent_revision == Some(revision) {
            // Spurious wakeup: this view has already been sent.
            return None;
        }

        self.latest_revision = revision;
        let Some(present) = published.present() else {
            self.sent_revision = None;
            return Some(Update::owned(watch_response::Kind::Absent(Absent {
                service: service.to_string(),
                revision,
            })));
        };

        let sent_revision = self.sent_revision.replace(revision);
        let delta = match sent_revision {
            Some(sent_revision) if self.accepts_deltas => present.delta_since(sent_revision),
            _ => None,
        };
        let frame = delta.unwrap_or_else(|| present.encoded().frame.clone());
        Some(Update::Shared(frame))
    }
}

/// Returns the base revision for a caller's first delta, or `None` if the caller has no view
/// (revision 0) or is ahead of `current_revision`.
///
/// There's no need to check that the caller's view matches this replica's at that revision, because
/// the caller verifies the delta's digest.
fn delta_base(known_view: &Subscribe, current_revision: u64) -> Option<u64> {
    let known_revision = known_view.known_revision;
    let is_usable = (1..=current_revision).contains(&known_revision);
    is_usable.then_some(known_revision)
}

/// Returns whether the caller already has the view in `present`.
fn has_view(present: &PublishedView, known_view: &Subscribe) -> bool {
    if present.view.revision.0 != known_view.known_revision {
        return false;
    }

    // Callers that don't track digests send 0, so compare checksums instead.
    match known_view.known_digest {
        0 => present.encoded().update.checksum == known_view.known_checksum,
        digest => present.digest() == digest,
    }
}

impl Update {
    pub(super) fn owned(kind: watch_response::Kind) -> Update {
        Update::Owned(Box::new(kind))
    }

    /// Encodes the update as a gRPC frame.
    pub fn framed(self, possibly_stale: bool) -> Bytes {
        match self {
            Update::Shared(frame) if !possibly_stale => frame,
            Update::Shared(frame) => convert::append_to_frame(&frame, &STALE_FIELD),
            Update::Owned(kind) => convert::frame(&WatchResponse {
                kind: Some(*kind),
                possibly_stale,
            }),
        }
    }

    /// Decodes the update, for tests and the simulation.
    pub fn decoded(self, possibly_stale: bool) -> Option<WatchResponse> {
        let frame = self.framed(possibly_stale);
        WatchResponse::decode(frame.slice(convert::FRAME_HEADER_BYTES..)).ok()
    }
}
