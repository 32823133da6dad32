//! Disconnects clients that don't read their responses.
//!
//! A slow caller normally stays connected and skips ahead to the latest view. It's only
//! disconnected if it reads nothing for minutes, or if it falls behind while memory pressure is
//! critical.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep, sleep};

use crate::net::admission::connection::Connection;
use crate::net::admission::limits::{CATCH_UP_TIMEOUT, UNRESPONSIVE_TIMEOUT};
use crate::net::admission::pressure_level::MemoryPressure;

/// A timeout for writes to a socket that stays full.
///
/// The ping timeout can't close such a connection. When a ping times out, the HTTP/2 server first
/// tries to write a GOAWAY frame, and that write also blocks.
#[derive(Debug)]
pub(super) struct UnresponsiveTimeout {
    /// The deadline for the blocked write. Only set while the socket is full.
    write_deadline: Option<Pin<Box<Sleep>>>,
    last_read: Instant,
}

/// Completes when the client should be disconnected for reading too slowly. That happens if memory
/// pressure is critical and the client doesn't clear its response backlog within
/// `CATCH_UP_TIMEOUT`.
///
/// Never completes for an idle connection.
pub(super) async fn wait_until_too_slow(connection: &Connection) {
    let mut pressure = connection.admission.pressure.subscribe();
    let is_critical = |pressure: &MemoryPressure| *pressure == MemoryPressure::Critical;
    while pressure.wait_for(is_critical).await.is_ok() {
        let was_slow = connection.unsent.is_excessive();
        sleep(CATCH_UP_TIMEOUT).await;
        if was_slow && connection.unsent.is_excessive() {
            return;
        }
    }
    // The sender was dropped, so memory pressure is unknown from now on. Keep the client connected.
    pending().await
}

impl UnresponsiveTimeout {
    pub(super) fn new() -> Self {
        UnresponsiveTimeout {
            write_deadline: None,
            last_read: Instant::now(),
        }
    }

    pub(super) fn record_read(&mut self) {
        self.last_read = Instant::now();
    }

    /// Passes through the result of a write, or fails it if the socket has been full for too long.
    pub(super) fn enforce<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.write_deadline = None;
            return written;
        }
        let new_timeout = || Box::pin(sleep(UNRESPONSIVE_TIMEOUT));
        let write_deadline = self.write_deadline.get_or_insert_with(new_timeout);
        ready!(write_deadline.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Returns whether a write or ping has timed out. hyper doesn't report ping timeouts, so
    /// they're inferred from the last read.
    pub(super) fn has_expired(&self) -> bool {
        let is_blocked = self
            .write_deadline
            .as_ref()
            .is_some_and(|write_deadline| write_deadline.is_elapsed());
        is_blocked || self.last_read.elapsed() >= UNRESPONSIVE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::timeout;

    use super::*;
    use crate::auth::client_connection::ClientConnection;
    use crate::net::admission::connection::Admission;
    use crate::net::admission::limits::UNSENT_BYTES_MAX;
    use crate::net::admission::methods::Methods;

    #[tokio::test(start_paused = true)]
    async fn disconnects_only_slow_clients_under_critical_pressure() {
        let admission = Arc::new(Admission::new(None, Arc::default(), Methods::default()));
        let pressure = admission.pressure.clone();
        pressure.send_replace(MemoryPressure::Critical);
        let client = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        let connection = admission.connect(Arc::new(client));
        let is_disconnected = async || {
            let disconnect = timeout(10 * CATCH_UP_TIMEOUT, wait_until_too_slow(&connection));
            disconnect.await.is_ok()
        };
        assert!(!is_disconnected().await);
        let _unread = connection
            .unsent
            .track(vec![0; UNSENT_BYTES_MAX + 1].into());
        assert!(is_disconnected().await);
        pressure.send_replace(MemoryPressure::High);
        assert!(!is_disconnected().await);
    }
}
