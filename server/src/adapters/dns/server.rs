//! The DNS server, which handles queries and acknowledges revisions on behalf of resolvers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_server::proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode,
};
use hickory_server::proto::rr::{DNSClass, RecordType};
use hickory_server::proto::serialize::binary::{BinDecodable, BinEncodable, BinEncoder};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;
use trimtab_proto::v1::CallerProfile;
use trimtab_registry::name::ServiceName;

use crate::adapters::dns::cached_responses::{CachedResponses, Expired, TTL};
use crate::adapters::dns::records::ServiceRecords;
use crate::adapters::dns::response::{Response, Zone};
use crate::adapters::dns::srv::Recipient;
use crate::adapters::dns::{tcp, udp};
use crate::api::Components;
use crate::callers::connected::ConnectionId;
use crate::callers::counts::Origin;
use crate::callers::kind::CallerKind;
use crate::net::admission::limits::DNS_QUERY_BYTES_MAX;
use crate::net::admission::rejection::RejectionMetrics;

/// Maximum UDP response size, chosen to avoid fragmentation on most networks (DNS Flag Day 2020).
/// Clients that need more records retry over TCP.
const DATAGRAM_BYTES_MAX: u16 = 1_232;

/// How often to check for expired responses.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of attempts to find an ephemeral port that is free for both UDP and TCP.
const BIND_ATTEMPTS_MAX: usize = 16;

/// A DNS server that is bound but not yet serving.
#[derive(Debug)]
pub struct DnsServer {
    udp: udp::Socket,
    tcp: TcpListener,
    address: SocketAddr,
}

impl DnsServer {
    /// Binds a UDP socket and a TCP listener to the same address.
    pub async fn bind(address: SocketAddr) -> io::Result<DnsServer> {
        let mut attempts = 1;
        loop {
            let tcp = TcpListener::bind(address).await?;
            let bound = tcp.local_addr()?;
            match udp::Socket::bind(bound).await {
                Ok(udp) => {
                    return Ok(DnsServer {
                        udp,
                        tcp,
                        address: bound,
                    });
                }
                Err(_) if address.port() == 0 && attempts < BIND_ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(error),
            }
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) async fn serve(self, components: Components, rejections: RejectionMetrics) {
        let address = Some(self.address.ip()).filter(|ip| !ip.is_unspecified());
        let stop = components.cluster.stop.clone();
        let handler = Arc::new(Handler {
            address,
            components,
            resolvers: Mutex::default(),
            build_lock: Mutex::default(),
        });

        let responder = |size_max: SizeMax| {
            let handler = Arc::clone(&handler);
            move |query: &[u8], from| handler.handle_message(query, from, size_max)
        };
        let datagram: SizeMax = |request| request.max_payload().min(DATAGRAM_BYTES_MAX);

        info!(address = %self.address, "serving DNS");
        // In-flight queries are dropped on shutdown, since resolvers retry on another replica.
        tokio::select! {
            () = stop.cancelled() => {}
            () = handler.expire_responses() => {}
            () = tcp::serve(self.tcp, rejections, responder(|_| u16::MAX)) => {}
            () = self.udp.serve(responder(datagram)) => {}
        }
    }
}

/// Computes the maximum response size for a request, in bytes.
type SizeMax = fn(&Message) -> u16;

#[derive(Debug)]
struct Handler {
    address: Option<IpAddr>,
    components: Components,
    resolvers: Mutex<Resolvers>,
    /// Ensures that only one thread builds records at a time. A large service takes milliseconds to
    /// build, so other threads wait for the result instead of duplicating the work.
    build_lock: Mutex<()>,
}

/// Tracks all resolvers as a single caller, because DNS has no way to identify them.
#[derive(Debug, Default)]
struct Resolvers {
    cached: CachedResponses,
    connection: Option<ConnectionId>,
}

impl Handler {
    /// Returns a service's records and registers the resolvers as one of its callers.
    ///
    /// From then on, changes to the service aren't acknowledged until cached responses have
    /// expired.
    fn look_up_and_subscribe(&self, service: &ServiceName) -> Option<Arc<ServiceRecords>> {
        let latest = self.latest_records(service)?;
        let mut resolvers = self.resolvers();
        let is_new_service = resolvers
            .cached
            .record_response(self.now(), service, &latest);
        if !is_new_service {
            return Some(latest);
        }

        let callers = &self.components.callers.connected;
        let connection = *resolvers.connection.get_or_insert_with(|| {
            let id = self.components.cluster.id;
            let name = format!("resolvers (TTL {}s)", TTL.as_secs());
            callers.connect(format!("dns-{id}"), name, caller_kind())
        });
        callers.subscribe(connection, service.clone());
        drop(resolvers);

        // The service may have changed between the first read and the subscription. Such a change
        // doesn't wait for the resolvers' ack, so reread the records to avoid serving the old ones.
        let latest = self.latest_records(service)?;
        let mut resolvers = self.resolvers();
        resolvers
            .cached
            .record_response(self.now(), service, &latest);
        callers.confirm(connection, service, latest.revision);
        Some(latest)
    }

    fn latest_records(&self, service: &ServiceName) -> Option<Arc<ServiceRecords>> {
        let published = self.components.callers.views.latest(service);
        let view = &published.present()?.view;

        let cached = || {
            let last = self.resolvers().cached.latest(service);
            last.filter(|last| last.revision == view.revision.0)
        };
        if let Some(records) = cached() {
            return Some(records);
        }

        // Another thread may have built the records while this one waited for the lock.
        let _guard = self.build_lock.lock();
        if let Some(records) = cached() {
            return Some(records);
        }

        let records = Arc::new(ServiceRecords::from_view(view));
        self.resolvers().cached.update(service, &records);
        Some(records)
    }

    async fn expire_responses(&self) {
        let mut ticks = interval(EXPIRE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.confirm_expired();
        }
    }

    /// Acknowledges each revision for which all older responses have expired.
    fn confirm_expired(&self) {
        let views = &self.components.callers.views;
        let callers = &self.components.callers.connected;
        let mut resolvers = self.resolvers();
        let Some(connection) = resolvers.connection else {
            return;
        };

        let latest = |service: &ServiceName| match views.latest(service).present() {
            Some(published) => published.view.revision.0,
            None => views.revision(),
        };
        for (service, expired) in resolvers.cached.expire(self.now(), latest) {
            match expired {
                Expired::Before(revision) => callers.confirm(connection, &service, revision),
                Expired::All => callers.unsubscribe(connection, &service),
            }
        }

        if resolvers.cached.is_empty() {
            callers.disconnect(connection);
            resolvers.connection = None;
        }
    }

    /// Returns the time since the replica started.
    fn now(&self) -> Duration {
        self.components.cluster.started.elapsed()
    }

    fn resolvers(&self) -> MutexGuard<'_, Resolvers> {
        self.resolvers.lock()
    }

    fn respond(&self, request: &Message, recipient: Recipient) -> Response {
        let error_response = |code| Response {
            code,
            ..Response::default()
        };

        if request.version() > 0 {
            return error_response(ResponseCode::BADVERS);
        }
        if request.metadata.op_code != OpCode::Query {
            return error_response(ResponseCode::NotImp);
        }
        let [query] = request.queries.as_slice() else {
            return error_response(ResponseCode::FormErr);
        };
        let is_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
        if query.query_class() != DNSClass::IN || is_transfer {
            return error_response(ResponseCode::Refused);
        }

        // SERVFAIL makes resolvers try another replica.
        let cluster = &self.components.cluster;
        if cluster.require_serving().is_err() || cluster.require_settled().is_err() {
            return error_response(ResponseCode::ServFail);
        }

        let zone = Zone {
            address: self.address,
            revision: self.components.callers.views.revision(),
        };
        let find = |service: &ServiceName| self.look_up_and_subscribe(service);
        zone.answer(
            query.name(),
            query.query_type(),
            recipient,
            find,
            &mut rand::rng(),
        )
    }

    /// Handles a raw DNS message and returns the encoded response.
    ///
    /// Returns `None` for anything other than a query, since replying to responses could trap two
    /// servers in an endless loop.
    fn handle_message(&self, query: &[u8], from: IpAddr, size_max: SizeMax) -> Option<Vec<u8>> {
        let header = Header::from_bytes(query).ok()?.metadata;
        if header.message_type != MessageType::Query {
            return None;
        }

        // Treat an oversized or malformed query as having no question, which produces an error
        // response.
        let decoded = if query.len() <= DNS_QUERY_BYTES_MAX {
            Message::from_vec(query).ok()
        } else {
            None
        };
        let request =
            decoded.unwrap_or_else(|| Message::new(header.id, header.message_type, header.op_code));
        let bytes_max = size_max(&request);

        let mut message = Message::response(header.id, header.op_code);
        message.metadata = Metadata::response_from_request(&header);
        message.add_queries(request.queries.first().cloned());
        if request.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(DATAGRAM_BYTES_MAX);
            message.set_edns(edns);
        }

        let bytes_without_records = message.to_vec().ok()?.len();
        let recipient = Recipient {
            address: from,
            bytes_available: usize::from(bytes_max).saturating_sub(bytes_without_records),
        };

        let response = self.respond(&request, recipient);
        let outcome = [("outcome", response.outcome())];
        self.components
            .callers
            .dns_responses
            .get_or_create(&outcome)
            .inc();

        message.metadata.response_code = response.code;
        message.metadata.truncation = response.is_truncated;
        message.metadata.authoritative = matches!(
            response.code,
            ResponseCode::NoError | ResponseCode::NXDomain
        );
        message.answers = response.answers;
        message.authorities = response.authorities;
        message.additionals = response.additionals;

        // The encoder omits any additional records that don't fit.
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(bytes_max);
        message.emit(&mut encoder).ok()?;
        encoder.trim();
        Some(bytes)
    }
}

/// Describes the single caller that represents all of this replica's resolvers.
fn caller_kind() -> CallerKind {
    let profile = CallerProfile {
        // The ack comes shortly after the TTL expires, so twice the TTL is a safe bound.
        confirms_within_seconds: 2 * TTL.as_secs() as u32,
        lacks_load_reports: true,
        follows_only_weights: true,
        ..CallerProfile::default()
    };
    CallerKind {
        name: "DNS".to_owned(),
        protocol: "dns",
        profile: Some(profile),
        origin: Origin::Immediately,
    }
}
