//! Connection and request limits. These are documented for users in `docs/reference/limits.md`.

use std::time::Duration;

use trimtab_registry::limits::INSTANCES_MAX;

// === Per-replica limits ===

/// File descriptors reserved for data files, peer connections, DNS and scrapes.
const RESERVED_FILES: u64 = 224;

/// Length of the accept queue. The queue must absorb the burst that occurs when another replica
/// fails and all of its callers reconnect.
pub(crate) const BACKLOG: u32 = 1_024;

/// Number of connections held back from unprivileged clients (tenants). If a tenant uses up the
/// rest, an operator can still connect and revoke its identity.
const RESERVED_CONNECTIONS: usize = 512;

/// Connections reserved for each peer's host. A replica only needs two, but callers on the same
/// host can also use the reservation.
pub(crate) const CONNECTIONS_PER_REPLICA_HOST: usize = 8;

/// Maximum number of hosts with reserved connections: twice the maximum cluster size.
pub(crate) const REPLICA_HOSTS_MAX: usize = 64;

/// Lower bound on the HTTP port's connection limit. Each open console uses one or two connections.
const HTTP_CONNECTIONS_MIN: usize = 32;
const HTTP_CONNECTIONS_MAX: usize = 512;
pub(crate) const DNS_CONNECTIONS_MAX: usize = 64;

/// Worst-case memory use of a pending TLS handshake. `trimtab_tls` reads at most 40 KiB during one.
const HANDSHAKE_BYTES: usize = 128 << 10;

/// Number of concurrent handshakes allowed even under memory pressure, so that instances can still
/// connect.
pub(crate) const HANDSHAKES_MIN: usize = 128;
const HANDSHAKES_MAX: usize = 4_096;

pub(crate) const HANDSHAKE_TIMEOUT: Duration = PREFACE_TIMEOUT;

/// How long a new connection waits for an evicted connection's task to release its permit.
pub(crate) const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the connection limit for a given file descriptor limit.
pub(crate) fn connections_max(files: u64) -> usize {
    let reserved_files = RESERVED_FILES + http_connections_max(files, None) as u64;
    let connections = files - reserved_files.min(files / 2);
    // File descriptors may be unlimited, so cap the result at a size that a semaphore supports.
    connections.min(1 << 28) as usize
}

/// Returns the HTTP port's connection limit.
///
/// The port has its own pool so that probes and metrics keep working when the other ports are full.
pub(crate) fn http_connections_max(files: u64, memory_limit: Option<usize>) -> usize {
    // The port gets about 3% of the file descriptors.
    usize::try_from(files / 32)
        .unwrap_or(usize::MAX)
        .min(handshakes_max(memory_limit))
        .clamp(HTTP_CONNECTIONS_MIN, HTTP_CONNECTIONS_MAX)
}

pub(crate) fn tenant_connections_max(connections_max: usize) -> usize {
    connections_max - RESERVED_CONNECTIONS.min(connections_max / 4)
}

/// Returns the limit on concurrent TLS handshakes for all ports except the HTTP port.
///
/// Handshakes may only use a tenth of the memory limit, because anyone can start one without a
/// certificate.
pub(crate) fn handshakes_max(memory_limit: Option<usize>) -> usize {
    let fitting = memory_limit.unwrap_or(usize::MAX) / 10 / HANDSHAKE_BYTES;
    fitting.clamp(HANDSHAKES_MIN, HANDSHAKES_MAX)
}

// === Per-connection limits ===

/// Timeout for receiving the HTTP/2 preface or the first HTTP/1.1 request head.
///
/// This matches gRPC's connect timeout, and allows for JVMs that spend seconds loading classes
/// after connecting.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Idle timeout between HTTP/1.1 requests. Longer than a typical Prometheus scrape interval.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of an HTTP/1.1 request head.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
/// Timeout for the first HTTP/2 request. Some clients connect before they have anything to send.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client can be idle before it's sent an HTTP/2 ping.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for ping responses and blocked writes.
///
/// The timeout is deliberately long, so that a stalled caller still counts as connected. Such a
/// caller may resume and keep sending traffic with a stale route.
pub(crate) const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(145);

/// Idle time before TCP keepalive probes start. HTTP/2 pings aren't active until a client's first
/// request, so the probes are needed to detect a host that disappears before then.
pub(crate) const TCP_KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Maximum number of concurrent streams per connection. Set high because a proxy may multiplex many
/// callers.
pub(crate) const STREAMS_MAX: u32 = 4_096;

/// Maximum number of concurrent streams per xDS connection. A client needs at most one per resource
/// type.
pub(crate) const XDS_STREAMS_MAX: u32 = 100;

/// The HTTP/2 connection window, which bounds unread request data.
///
/// The window must be 1 MiB to accommodate a burst of 1,000 requests. That's because h2 allows one
/// queued small frame per 512 bytes of window, and closes connections that exceed this limit.
pub(crate) const RECEIVE_WINDOW_BYTES: u32 = 1 << 20;

/// Per-stream send buffer size. A single large message can exceed it, because messages are buffered
/// whole.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;

/// A client is considered slow once more than this many response bytes are waiting to be sent to
/// it. Only enforced under memory pressure.
pub(crate) const UNSENT_BYTES_MAX: usize = 1 << 20;

/// How long a slow client has to catch up before it's disconnected under critical memory pressure.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

// === Per-request limits ===

/// Maximum number of request headers. A size limit isn't enough, because HPACK can repeat a header
/// with a single byte.
pub(crate) const HEADERS_MAX: usize = 64;

/// Maximum size of a streamed message, enough for 10,000 leases with maximum-length names.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a unary change.
pub(crate) const CHANGE_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a read-only unary request. The largest valid request contains 64 names.
pub(crate) const READ_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Maximum size of an HTTP request body. The largest valid body lists 64 services and their groups.
pub(crate) const JSON_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum in-memory size of a decoded message, excluding string contents.
pub(crate) const DECODED_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a DNS query. Compression pointers can be chained, which makes decoding time
/// superlinear in the size.
pub(crate) const DNS_QUERY_BYTES_MAX: usize = 1_232;

/// Timeout for receiving the complete body of a unary request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

// === Per-identity limits ===

/// Request bytes per unit of quota weight. A unary request weighs `1 + size / BYTES_PER_WEIGHT`.
const BYTES_PER_WEIGHT: usize = 512;

/// Cap on a single request's weight, so that a large request leaves room for others.
const WEIGHT_MAX: usize = 1_024;

/// Maximum total weight of in-flight unary requests, including queued ones.
pub(crate) const IN_FLIGHT_WEIGHT_MAX: usize = 8_192;

/// Maximum total weight of the changes and long reads that one identity can run concurrently.
///
/// These requests are limited because they go through queues shared by all identities. A higher
/// limit would barely improve registration throughput.
pub(crate) const RUNNING_WEIGHT_MAX: usize = 64;

/// The weight that a long read counts toward [`RUNNING_WEIGHT_MAX`].
pub(crate) const LONG_READ_WEIGHT: usize = 16;

/// Estimated memory per subscription, meaning a watched service or an xDS resource name.
pub(crate) const SUBSCRIPTION_BYTES: usize = 1 << 10;

/// Number of subscriptions charged to an identity's quota just for opening a stream.
pub(crate) const STREAM_SUBSCRIPTIONS: usize = 8;

/// Number of subscriptions charged to an identity's quota for an ack or event stream. These streams
/// are expensive because they repeatedly query every replica.
pub(crate) const ACKS_SUBSCRIPTIONS: usize = 64;

/// An identity may open one keepalive stream for this many subscriptions in its quota. A stream
/// uses about 11 KiB.
pub(crate) const SUBSCRIPTIONS_PER_KEEPALIVE_STREAM: usize = 16;

/// Maximum number of requests per identity that can collect acks concurrently. Each request holds a
/// list of all callers in memory.
pub(crate) const ACK_COLLECTIONS_MAX: usize = 32;

/// Maximum number of leases across all keepalive streams. Leaves room for stale streams that linger
/// after an instance reconnects.
pub(crate) const LEASES_MAX: usize = 3 * INSTANCES_MAX;

/// Maximum number of tasks that one identity can have in Tokio's run queue. With a lower limit,
/// fewer responses would be batched into each socket write.
pub(crate) const RUNNABLE_TASKS_MAX: usize = 64;

/// Returns the quota weight of a unary request of this size.
pub(crate) fn request_weight(bytes: usize) -> usize {
    (1 + bytes / BYTES_PER_WEIGHT).min(WEIGHT_MAX)
}

/// Returns the per-identity subscription limit. One identity's subscriptions may use half of the
/// memory limit, up to 1 GiB.
pub(crate) fn subscriptions_max(memory_limit: Option<usize>) -> usize {
    (memory_limit.unwrap_or(usize::MAX) / 2).min(1 << 30) / SUBSCRIPTION_BYTES
}

// === Memory pressure thresholds, as a percentage of the memory limit ===

pub(crate) const HIGH_PRESSURE_PERCENT: usize = 80;
pub(crate) const CRITICAL_PRESSURE_PERCENT: usize = 90;

/// The threshold below which pressure returns to normal. The hysteresis keeps the alarm from
/// flapping.
pub(crate) const NORMAL_PRESSURE_PERCENT: usize = 75;

/// How often memory use is sampled, and how often paused responses recheck the pressure.
pub(crate) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_file_descriptors_and_operator_connections() {
        assert_eq!([100, 1_024].map(connections_max), [50, 768]);
        assert!(connections_max(u64::MAX) <= tokio::sync::Semaphore::MAX_PERMITS);
        assert_eq!([48, 10_000].map(tenant_connections_max), [36, 9_488]);
    }

    #[test]
    fn handshakes_get_a_tenth_of_the_memory() {
        let limits = [Some(64 << 20), Some(1 << 30), None];
        assert_eq!(limits.map(handshakes_max), [128, 819, 4_096]);
    }
}
