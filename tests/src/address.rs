//! Allocates addresses for test servers.
//!
//! Each server gets its own loopback IP, so other tests can neither take its port while it's
//! stopped nor connect to it by accident.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// The port used for every address on Linux, chosen to be below the ephemeral range.
pub const PORT: u16 = 17_070;

/// Start of 127.64.0.0/10, which is divided into blocks of 256 addresses.
const FIRST_HOST: u32 = Ipv4Addr::new(127, 64, 0, 0).to_bits();
const BLOCKS: u32 = 1 << 14;

/// A range of IP addresses reserved for this process.
struct Block {
    unused: Range<u32>,
    /// Bound to the block's first address, which locks out other processes.
    _lock: UdpSocket,
}

/// Returns a loopback address that is unique across tests and processes.
///
/// This avoids probing the address with `bind`, because a child process forked at the same moment
/// would inherit the socket and hold the address until its `exec`.
///
/// # Panics
///
/// Panics if no address is available.
pub fn unused_address() -> SocketAddr {
    static OWN: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    // Only Linux routes all of 127.0.0.0/8 to the loopback interface.
    if !cfg!(target_os = "linux") {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        return listener.local_addr().expect("bound");
    }
    let mut own = OWN.lock();
    if own.last().is_none_or(|block| block.unused.is_empty()) {
        own.push(lock_block());
    }
    let host = own.last_mut().and_then(|block| block.unused.next());
    SocketAddr::from((Ipv4Addr::from(host.expect("an unused host")), PORT))
}

fn lock_block() -> Block {
    // Offset by PID to avoid the previous test's block, which its children may still be using.
    let numbers = (0..BLOCKS).map(|offset| (std::process::id() + offset) % BLOCKS);
    for first in numbers.map(|number| FIRST_HOST + number * 256) {
        match UdpSocket::bind((Ipv4Addr::from(first), PORT)) {
            Ok(lock) => {
                return Block {
                    unused: first + 1..first + 255,
                    _lock: lock,
                };
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => panic!("cannot bind a loopback address: {error}"),
        }
    }
    panic!("UDP port {PORT} is in use on all loopback addresses");
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;
    use std::thread;

    use super::*;

    #[test]
    fn addresses_differ_and_are_free_while_processes_start() {
        let start = |_| assert!(Command::new("true").status().is_ok());
        let starts = thread::spawn(move || (0..100).for_each(start));
        let mut seen = BTreeSet::new();
        for address in (0..10_000).map(|_| unused_address()) {
            TcpListener::bind(address).expect("a free address");
            assert!(seen.insert(address), "{address}");
        }
        starts.join().expect("no panic");
    }
}
