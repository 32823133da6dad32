//! All numbers that limit connections and requests. docs/reference/limits.md lists them for users.

use std::time::Duration;

use trimtab_registry::limits::INSTANCES_MAX;

// === Connections of a replica ===

/// File descriptors for the replica itself: data files, other replicas, DNS and scrapes.
const RESERVED_FILES: u64 = 224;

/// Length of the accept queue. All callers of a lost replica connect at once.
pub(crate) const BACKLOG: u32 = 1_024;

/// Connections that tenants cannot use. An operator needs one to revoke a tenant.
const RESERVED_CONNECTIONS: usize = 512;

/// Connections reserved for the host of each other replica. A replica needs two. Callers on the
/// same host can use them too.
pub(crate) const CONNECTIONS_PER_REPLICA_HOST: usize = 8;

/// Maximum number of hosts with reserved connections: twice the size of a cluster.
pub(crate) const REPLICA_HOSTS_MAX: usize = 64;

/// Bounds of the connections of the HTTP port. Each open console keeps one or two.
const HTTP_CONNECTIONS_MIN: usize = 32;
const HTTP_CONNECTIONS_MAX: usize = 512;
pub(crate) const DNS_CONNECTIONS_MAX: usize = 64;

/// Maximum memory of an unfinished TLS handshake. `trimtab_tls` reads at most 40 KiB for it.
const HANDSHAKE_BYTES: usize = 128 << 10;

/// Unfinished handshakes that are allowed at any memory pressure. Instances must still connect.
pub(crate) const HANDSHAKES_MIN: usize = 128;
const HANDSHAKES_MAX: usize = 4_096;

pub(crate) const HANDSHAKE_TIMEOUT: Duration = PREFACE_TIMEOUT;

/// How long a new connection waits for the permit of an evicted one, whose task must run first.
pub(crate) const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections of a process that may open this number of files.
pub(crate) fn connections_max(files: u64) -> usize {
    let reserved_files = RESERVED_FILES + http_connections_max(files, None) as u64;
    let connections = files - reserved_files.min(files / 2);
    // The limit of open files can be infinite, but a semaphore has a maximum number of permits.
    connections.min(1 << 28) as usize
}

/// Maximum number of connections of the HTTP port. That port has permits of its own, so that probes
/// and metrics work when the other permits are used up.
pub(crate) fn http_connections_max(files: u64, memory_limit: Option<usize>) -> usize {
    usize::try_from(files / 32)
        .unwrap_or(usize::MAX)
        .min(handshakes_max(memory_limit))
        .clamp(HTTP_CONNECTIONS_MIN, HTTP_CONNECTIONS_MAX)
}

pub(crate) fn tenant_connections_max(connections_max: usize) -> usize {
    connections_max - RESERVED_CONNECTIONS.min(connections_max / 4)
}

/// Unfinished handshakes of gRPC and xDS. They need no certificate, so they get a tenth of the
/// memory.
pub(crate) fn handshakes_max(memory_limit: Option<usize>) -> usize {
    let fitting = memory_limit.unwrap_or(usize::MAX) / 10 / HANDSHAKE_BYTES;
    fitting.clamp(HANDSHAKES_MIN, HANDSHAKES_MAX)
}

// === One connection ===

/// Time for the HTTP/2 preface, or for the head of an HTTP/1.1 request. gRPC clients allow a
/// connection the same time. A JVM loads classes after it has connected, which can take seconds.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Time between two HTTP/1.1 requests. Longer than the usual interval of Prometheus.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of the head of an HTTP/1.1 request.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
/// Time for the first HTTP/2 request. Some clients connect before they have a call to make.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that is silent for this long gets an HTTP/2 ping.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(5);

/// Time to answer a ping, and to read when the socket is full. It is long, because a caller that
/// hangs may use an old route when it wakes up. So it must count as connected.
pub(crate) const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(145);

/// TCP keepalive detects hosts that disappeared before their first request. Pings begin after it.
pub(crate) const TCP_KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Maximum number of streams of a connection. It is high, because a proxy may multiplex many
/// callers.
pub(crate) const STREAMS_MAX: u32 = 4_096;

/// Maximum number of streams of an xDS connection. A client needs one stream, or one for each type
/// of resources.
pub(crate) const XDS_STREAMS_MAX: u32 = 100;

/// Request data that has arrived and is not read yet. h2 closes a connection that has more small
/// frames waiting than one for each 512 bytes of this. A burst of 1,000 requests needs 1 MiB.
pub(crate) const RECEIVE_WINDOW_BYTES: u32 = 1 << 20;

/// Small messages that wait to be sent on a stream. A large one is added as a whole.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 << 10;

/// A client with more bytes of unsent responses is slow. That matters under memory pressure only.
pub(crate) const UNSENT_BYTES_MAX: usize = 1 << 20;

/// Time that a slow client has to catch up at critical memory pressure.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

// === One request ===

/// Maximum number of headers of a request. A limit on bytes is not enough, because an HTTP/2 client
/// can repeat a header with one byte.
pub(crate) const HEADERS_MAX: usize = 64;

/// Maximum size of a message of a client: 10,000 leases with the longest names.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a unary request that only reads. The largest has 64 names.
pub(crate) const READ_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Maximum size of the body of an HTTP request. The largest has 64 services with their groups.
pub(crate) const JSON_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum memory of the fields of a decoded message, without their texts.
pub(crate) const DECODED_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a DNS query. Compressed names can point to each other, so the time to decode a
/// query grows faster than its size.
pub(crate) const DNS_QUERY_BYTES_MAX: usize = 1_232;

/// Time in which a unary request must arrive completely.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

// === One identity ===

/// A unary request has the weight 1, plus 1 for each multiple of this size.
pub(crate) const BYTES_PER_WEIGHT: usize = 512;

/// The highest weight of one request, so that a large one fits beside others.
pub(crate) const WEIGHT_MAX: usize = 1_024;

/// Weight of the unary requests in progress, including those that wait.
pub(crate) const REQUESTS_MAX: usize = 8_192;

/// Weight of the changes and long reads that run at once. They use queues that all identities
/// share. A higher maximum would hardly raise the number of registrations per second.
pub(crate) const RUNNING_MAX: usize = 64;

/// What a long read takes of [`RUNNING_MAX`].
pub(crate) const LONG_READ_WEIGHT: usize = 16;

/// Memory of a subscription: a watched service, or the name of an xDS resource.
pub(crate) const SUBSCRIPTION_BYTES: usize = 1 << 10;

/// The subscriptions that a stream counts as, for its own memory.
pub(crate) const STREAM_SUBSCRIPTIONS: usize = 8;

/// The subscriptions that a stream of acks or of events counts as. Each round of it asks all
/// replicas.
pub(crate) const ACKS_SUBSCRIPTIONS: usize = 64;

/// Streams that collect acks at once. A collection has a list of all callers in memory.
pub(crate) const ACK_COLLECTIONS_MAX: usize = 32;

/// Leases on all keepalive streams. Each instance may have some old streams beside its new one.
pub(crate) const LEASES_MAX: usize = 3 * INSTANCES_MAX;

/// Tasks in Tokio's run queue. With fewer, each write to a connection has fewer responses.
pub(crate) const RUNNABLE_TASKS_MAX: usize = 64;

/// The subscriptions of one identity get half of the memory, and at most 1 GiB.
pub(crate) fn subscriptions_max(memory_limit: Option<usize>) -> usize {
    (memory_limit.unwrap_or(usize::MAX) / 2).min(1 << 30) / SUBSCRIPTION_BYTES
}

// === Memory of the process, in percent of its limit ===

pub(crate) const HIGH_PRESSURE_PERCENT: usize = 80;
pub(crate) const CRITICAL_PRESSURE_PERCENT: usize = 90;

/// High pressure ends below this. The gap keeps the alarm from coming and going with each caller.
pub(crate) const NORMAL_PRESSURE_PERCENT: usize = 75;

/// How often the memory is read, and how often a paused response looks at the result.
pub(crate) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_keeps_files_for_itself_and_connections_for_operators() {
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
