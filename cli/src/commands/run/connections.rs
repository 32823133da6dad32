//! Counts open connections to the child using Linux's `/proc/net` socket tables.
//!
//! Every in-flight request needs a connection, regardless of protocol or caller, so a count of zero
//! means that the child is idle.
//!
//! Reads aren't atomic, because the kernel generates the tables a page at a time. When sockets open
//! and close concurrently, lines are often duplicated and occasionally missed.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::fs::read_to_string;
use tokio::net::lookup_host;

const IPV4_TABLE: &str = "/proc/net/tcp";
const IPV6_TABLE: &str = "/proc/net/tcp6";

const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
const FIN_WAIT1: &str = "04";
const CLOSE_WAIT: &str = "08";
const LISTEN: &str = "0A";

/// TCP states in which the child may still owe a response.
const OPEN_STATES: [&str; 4] = [ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT];

/// A socket table entry. `ip` and `port` are the local address.
#[derive(Debug)]
struct Socket<'a> {
    ip: IpAddr,
    port: u16,
    peer: SocketAddr,
    state: &'a str,
    /// UID of the socket's owner.
    owner: Option<u32>,
}

/// Why the child's connections can't be counted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CountError {
    #[error("{IPV4_TABLE}: {0}")]
    Read(#[source] io::Error),
    #[error("nothing is listening on port {port} in this network namespace")]
    NoListener { port: u16 },
}

/// Returns the number of open connections to `port` on the instance's `address`.
///
/// # Errors
/// Fails if the socket table is unreadable, or if the port has no listener or connections in this
/// network namespace.
pub(crate) async fn count(address: &str, port: u16) -> Result<usize, CountError> {
    let resolved = lookup_host(address).await.into_iter().flatten();
    let ips: Vec<IpAddr> = resolved.map(|address| address.ip()).collect();

    let mut open = count_in(&read_tables().await?, &ips, port);
    // The kernel occasionally omits a line from the socket table. A false count of zero would stop
    // the child too early, so confirm with a second read.
    if open == Some(0) {
        open = count_in(&read_tables().await?, &ips, port);
    }
    open.ok_or(CountError::NoListener { port })
}

/// Returns the UID that owns the connection from `client` to `server`, if there is one.
pub(crate) async fn owner(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let tables = read_tables().await.ok()?;
    owner_in(&tables, client, server)
}

/// Returns the UID that owns a connection. Matches both the client and server addresses, since
/// connections to different servers can share a local port.
fn owner_in(tables: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let mut sockets = tables.lines().filter_map(Socket::parse);
    let connection = sockets.find(|socket| {
        socket.state == ESTABLISHED
            && socket.peer == server
            && SocketAddr::new(socket.ip, socket.port) == client
    });
    connection?.owner
}

async fn read_tables() -> Result<String, CountError> {
    let ipv4 = read_to_string(IPV4_TABLE).await.map_err(CountError::Read)?;
    // The file does not exist on a machine without IPv6.
    Ok(ipv4 + &read_to_string(IPV6_TABLE).await.unwrap_or_default())
}

/// Counts the open connections to `port`. Returns `None` if the port has neither an open connection
/// nor a listener.
fn count_in(tables: &str, ips: &[IpAddr], port: u16) -> Option<usize> {
    let mut sockets: Vec<Socket<'_>> = tables
        .lines()
        .filter_map(Socket::parse)
        .filter(|socket| socket.port == port)
        .collect();

    // Other processes may use the same port on other IPs, so only count sockets on the child's IP.
    // If nothing listens on that IP (NAT or a wildcard listener), count every socket on the port.
    let has_child_ip = |socket: &Socket<'_>| ips.contains(&socket.ip);
    let is_listening = |socket: &Socket<'_>| socket.state == LISTEN;
    if sockets
        .iter()
        .any(|socket| is_listening(socket) && has_child_ip(socket))
    {
        sockets.retain(has_child_ip);
    }

    // Deduplicate, since the kernel can repeat lines.
    let connections: HashSet<_> = sockets
        .iter()
        .filter(|socket| OPEN_STATES.contains(&socket.state))
        .map(|socket| (socket.ip, socket.peer))
        .collect();
    if connections.is_empty() && !sockets.iter().any(is_listening) {
        return None;
    }
    Some(connections.len())
}

impl<'a> Socket<'a> {
    /// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A ...`.
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        let local = parse_address(fields.nth(1)?)?;
        Some(Self {
            ip: local.ip(),
            port: local.port(),
            peer: parse_address(fields.next()?)?,
            state: fields.next()?,
            owner: fields.nth(3).and_then(|id| id.parse().ok()),
        })
    }
}

/// Parses a hex `IP:PORT`, where the IP is printed as 32-bit words in native byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        let word = u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    const TABLES: &str = "\
  sl  local_address rem_address   st tx_queue
   0: 0100007F:0050 00000000:0000 0A 00000000:00000000
   1: 0200007F:0050 00000000:0000 0A 00000000:00000000
   2: 0100007F:0050 0100007F:9000 01 00000000:00000000
   3: 0100007F:0050 0100007F:9001 06 00000000:00000000
   4: 0100007F:9000 0100007F:0050 01 00000000:00000000
   0: 00000000000000000000000000000000:0051 00000000000000000000000000000000:0000 0A 0
   1: 0000000000000000FFFF00000100007F:0051 0000000000000000FFFF00000100007F:9002 01 0";

    #[test]
    fn only_open_connections_to_the_program_are_counted() {
        let count = |ip: &str, port| count_in(TABLES, &[ip.parse().unwrap()], port);
        assert_eq!(count("127.0.0.1", 80), Some(1));
        assert_eq!(count("127.0.0.2", 80), Some(0));
        assert_eq!(count("192.0.2.1", 80), Some(1), "an address with NAT");
        assert_eq!(count("127.0.0.1", 81), Some(1));
        assert_eq!(count("127.0.0.1", 82), None);
    }

    #[test]
    fn owner_lookup_ignores_other_connections_from_the_same_port() {
        let tables = "\
   0: 0100007F:0050 0100007F:9000 01 00000000:00000000 00:00000000 00000000  1000 0
   1: 0100007F:0051 0100007F:9000 04 00000000:00000000 00:00000000 00000000  1000 0
   2: 0100007F:0051 0100007F:9001 01 00000000:00000000 00:00000000 00000000     0 0";
        let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let owner = |port| owner_in(tables, local(port), local(0x9000));
        assert_eq!([80, 81, 82].map(owner), [Some(1000), None, None]);
    }

    #[test]
    fn repeated_line_is_one_connection() {
        let tables = "\
   0: 0100007F:0050 0100007F:9000 01 0
   1: 0100007F:0050 0100007F:9001 01 0
   2: 0100007F:0050 0100007F:9000 01 0
   3: 0100007F:0050 0100007F:9001 08 0";
        assert_eq!(count_in(tables, &[], 80), Some(2));
    }
}
