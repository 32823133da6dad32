//! Limits the reads that take long. Otherwise a client could keep operators from seeing and
//! changing the routes.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::auth::client_connection::ClientConnection;

/// Maximum number of reads at once. Some wait for another replica, which may be down.
const READS_MAX: usize = 8;

/// The reads of all clients without priority. Clones share the queue.
#[derive(Clone, Debug)]
pub(crate) struct ReadQueue(Arc<Semaphore>);

/// Ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    _of_all: Option<OwnedSemaphorePermit>,
    _of_connection: Option<OwnedSemaphorePermit>,
}

impl Default for ReadQueue {
    fn default() -> ReadQueue {
        ReadQueue(Arc::new(Semaphore::new(READS_MAX)))
    }
}

impl ReadQueue {
    /// Waits for the turn of a client. Each connection has one place in the queue, whatever the
    /// number of its requests. Operators and replicas do not wait, nor do clients without TLS.
    pub(crate) async fn wait(&self, client: &ClientConnection) -> Option<Turn> {
        if client.has_priority() {
            return None;
        }
        // It fails only for a closed semaphore.
        let of_connection = Arc::clone(&client.reads).acquire_owned().await.ok();
        Some(Turn {
            _of_all: Arc::clone(&self.0).acquire_owned().await.ok(),
            _of_connection: of_connection,
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use trimtab_tls::Role;

    use super::*;
    use crate::auth::access::Subject;

    #[test]
    fn connections_take_turns_and_operators_do_not_wait() {
        let client = |subject| {
            let mut client = ClientConnection::plain_text(([127, 0, 0, 1], 1).into());
            client.subject = subject;
            client
        };
        let reader = || client(Subject::Role(Role::Reader(None)));
        let busy: Vec<_> = (0..READS_MAX).map(|_| reader()).collect();
        let other = reader();
        let queue = ReadQueue::default();
        let begin = |client| queue.wait(client).now_or_never().expect("there is room");
        let turns: Vec<_> = busy.iter().map(begin).collect();
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(queue.wait(&busy[0]))).collect();
        for wait in &mut waiting {
            assert!(wait.now_or_never().is_none());
        }
        let mut next = Box::pin(queue.wait(&other));
        assert!((&mut next).now_or_never().is_none());
        let operator = client(Subject::Role(Role::Operator("ann".into())));
        let without_turn = queue.wait(&operator).now_or_never();
        assert!(without_turn.expect("at once").is_none());
        drop(turns);
        assert!(
            next.now_or_never().is_some(),
            "the other connection is next"
        );
    }
}
