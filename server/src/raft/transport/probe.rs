//! Tests by a TCP connection whether a peer's process has ended.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Pauses before each attempt. A killed process closes its connections and its
/// listening socket one after the other, so the first attempts may still succeed. If the last one
/// succeeds, the process counts as alive.
const BACKOFF: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(2),
    Duration::from_millis(8),
    Duration::from_millis(20),
    Duration::from_millis(50),
];

/// The kernel of a running machine answers far sooner, however busy its processes are.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// Whether the machine at `address` refuses connections, so that no process listens there. A
/// machine that does not answer proves nothing.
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
    async fn process_has_ended_only_if_its_port_refuses_connections() {
        let listener = TcpListener::bind(random_loopback()).await.expect("binds");
        let address = listener.local_addr().expect("is bound").to_string();
        assert!(!has_process_exited(&address).await);
        drop(listener);
        assert!(has_process_exited(&address).await);
        assert!(!has_process_exited("no address").await);
    }
}
