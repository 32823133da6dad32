//! Addresses for servers that a test starts.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const PORT: u16 = 7_070;
/// The first address of 127.64.0.0/10, as a number.
const FIRST_HOST: u32 = 0x7f40_0000;
const HOSTS: u32 = 1 << 22;
/// The number of addresses for each test process. The next addresses belong to the process with the
/// next id.
const PER_PROCESS: u32 = 61;

/// Returns a loopback address that nothing listens on. Each call returns another host. A free port
/// of 127.0.0.1 is not enough: the kernel can give it to an outgoing connection before the test
/// uses it.
///
/// # Panics
/// When the machine has no free address.
pub fn unused_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let first = std::process::id().wrapping_mul(PER_PROCESS);
        let host = first.wrapping_add(NEXT.fetch_add(1, Relaxed)) % HOSTS;
        let address = SocketAddr::from((Ipv4Addr::from(FIRST_HOST + host), PORT));
        match TcpListener::bind(address) {
            Ok(_free) => return address,
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            // Only Linux accepts all addresses of 127.0.0.0/8.
            Err(_) => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
                return listener
                    .and_then(|listener| listener.local_addr())
                    .expect("a free port");
            }
        }
    }
}
