//! Addresses for servers that a test starts.
//!
//! Each server gets a loopback host of its own. So no other test can take its port while it is
//! stopped, and no client of another test reaches it.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// The port of each address on Linux. It is below the ports that the kernel assigns.
pub const PORT: u16 = 17_070;

/// The blocks of 256 hosts fill 127.64.0.0/10.
const FIRST_HOST: u32 = Ipv4Addr::new(127, 64, 0, 0).to_bits();
const BLOCKS: u32 = 1 << 14;

/// Hosts that belong to this process.
struct Block {
    unused: Range<u32>,
    /// Bound to the first host of the block, so that no other process takes the block.
    _lock: UdpSocket,
}

/// Returns a loopback address that no other test uses, in this process or another one.
///
/// It does not bind the address to try it. A process that another test starts at that moment would
/// inherit the socket until its `exec`, and the address would be in use.
///
/// # Panics
/// When the machine has no free address.
pub fn unused_address() -> SocketAddr {
    static OWN: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    // Only Linux accepts all addresses of 127.0.0.0/8.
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
    // A new process begins at another block, because programs of the last one may still be ending.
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
