//! Probes a peer's TCP port to determine whether its process has exited.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Delay before each connection attempt.
///
/// A dying process may close its connections before its listening socket, so early attempts can
/// still connect. The process is only considered alive if the last attempt connects too.
const BACKOFF: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(2),
    Duration::from_millis(8),
    Duration::from_millis(20),
    Duration::from_millis(50),
];

/// Per-attempt timeout. A live host's kernel responds much faster than this, no matter how busy its
/// processes are.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns whether connections to `address` are refused, meaning that nothing is listening. A
/// timeout is inconclusive and returns `false`.
pub(super) async fn has_process_exited(address: &str) -> bool {
    for delay in BACKOFF {
        sleep(delay).await;
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) => return error.kind() == ErrorKind::ConnectionRefused,
            Ok(Ok(_)) => {}
            Err(_) => return false,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::raft::testing::random_loopback;

    #[tokio::test]
    async fn process_has_exited_only_if_its_port_refuses_connections() {
        let listener = TcpListener::bind(random_loopback()).await.expect("binds");
        let address = listener.local_addr().expect("is bound").to_string();
        assert!(!has_process_exited(&address).await);
        drop(listener);
        assert!(has_process_exited(&address).await);
        assert!(!has_process_exited("no address").await);
    }
}
