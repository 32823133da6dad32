//! Limits the leases of a service on all its keepalive streams. Otherwise one service could use up
//! the memory of a replica, or delay the keepalives of all others.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use trimtab_registry::limits::INSTANCES_MAX;
use trimtab_tls::Role;

use crate::admission::registration_limit::{Permits, RegistrationLimit};
use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;

/// Maximum number of leases on all streams. Each instance may have some old streams beside its new
/// one.
pub(crate) const HELD_MAX: usize = 3 * INSTANCES_MAX;

/// Maximum number of leases that are renewed at once. The keepalives of other services wait until
/// the leader has answered.
pub(crate) const RENEWED_MAX: usize = 1_000;

/// The leases of one stream.
#[derive(Debug)]
pub(crate) struct LeaseLimit {
    held: OwnedSemaphorePermit,
    permits: Permits,
}

impl LeaseLimit {
    /// `None`: operators and replicas are not limited, nor are clients without TLS.
    pub(crate) fn new(limit: &RegistrationLimit, client: &ClientConnection) -> Option<LeaseLimit> {
        let identity = client.identity()?;
        let permits = match client.subject {
            Subject::Role(Role::Service(_)) => limit.permits(identity.as_str()),
            _ => return None,
        };
        // It fails only for a closed semaphore.
        let held = Arc::clone(&permits.held).try_acquire_many_owned(0).ok()?;
        Some(LeaseLimit { held, permits })
    }

    /// Sets the number of leases of the stream.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub(crate) fn hold(&mut self, leases: usize) -> Result<(), Status> {
        let held = self.held.num_permits();
        if leases <= held {
            drop(self.held.split(held - leases));
            return Ok(());
        }
        let more = u32::try_from(leases - held).unwrap_or(u32::MAX);
        let more = Arc::clone(&self.permits.held).try_acquire_many_owned(more);
        let more = more.map_err(|_| {
            Status::resource_exhausted(format!(
                "the keepalive streams of one service have at most {HELD_MAX} leases on a replica; use another replica, or close unused streams"
            ))
        })?;
        self.held.merge(more);
        Ok(())
    }

    /// Waits until the service may renew this number of leases, at most [`RENEWED_MAX`].
    pub(crate) async fn renew(&self, leases: usize) -> Option<OwnedSemaphorePermit> {
        let leases = u32::try_from(leases).ok()?;
        let renewed: Arc<Semaphore> = Arc::clone(&self.permits.renewed);
        renewed.acquire_many_owned(leases).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use trimtab_tls::Certificate;

    use super::*;

    #[test]
    fn services_do_not_wait_for_the_leases_of_others() {
        let limit = RegistrationLimit::default();
        let open = |service: &str| {
            let mut client = ClientConnection::plain_text(([127, 0, 0, 1], 1).into());
            client.subject = Subject::Role(Role::Service(service.into()));
            client.certificate = Some(Certificate {
                identity: service.into(),
                not_before: 0,
                not_after: u64::MAX,
            });
            LeaseLimit::new(&limit, &client).expect("a limit")
        };
        let (mut first, mut second, mut other) = (open("cart"), open("cart"), open("web"));
        first.hold(HELD_MAX - 1).expect("room");
        second.hold(1).expect("room");
        second.hold(2).expect_err("too many");
        other.hold(2).expect("its own room");
        first.hold(1).expect("fewer");
        second.hold(2).expect("there is room again");

        let renewing = first.renew(RENEWED_MAX).now_or_never().flatten();
        assert!(renewing.is_some());
        assert!(second.renew(1).now_or_never().is_none(), "waits");
        assert!(other.renew(1).now_or_never().flatten().is_some());
    }
}
