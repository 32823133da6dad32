//! Limits the registrations that one identity has in progress. Otherwise a service that registers
//! again and again could delay the changes of all others.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::admission::lease_limit::{HELD_MAX, RENEWED_MAX};
use crate::raft::error::ProposeError;

/// Maximum weight of the registrations of one identity that are proposed at once. A higher maximum
/// would hardly raise the number of registrations per second.
const PROPOSED_MAX: u32 = 64;

/// Maximum weight of those in progress, with those that wait: that of the queue for all requests.
const IN_PROGRESS_MAX: u32 = 3_072;

/// A registration has the weight 1, plus 1 for each multiple of this size.
const WEIGHED_BYTES: usize = 512;

/// The permits of each identity with registrations in progress, or with keepalive streams.
#[derive(Debug, Default)]
pub(crate) struct RegistrationLimit(Mutex<HashMap<String, Permits>>);

#[derive(Clone, Debug)]
pub(crate) struct Permits {
    proposed: Arc<Semaphore>,
    in_progress: Arc<Semaphore>,
    /// Leases: see [`LeaseLimit`](super::lease_limit::LeaseLimit).
    pub(crate) held: Arc<Semaphore>,
    pub(crate) renewed: Arc<Semaphore>,
}

/// Allows registrations until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    _proposed: OwnedSemaphorePermit,
    _in_progress: OwnedSemaphorePermit,
}

impl Default for Permits {
    fn default() -> Self {
        let permits = |count: u32| Arc::new(Semaphore::new(count as usize));
        Self {
            proposed: permits(PROPOSED_MAX),
            in_progress: permits(IN_PROGRESS_MAX),
            held: Arc::new(Semaphore::new(HELD_MAX)),
            renewed: Arc::new(Semaphore::new(RENEWED_MAX)),
        }
    }
}

impl RegistrationLimit {
    /// Waits until an identity may propose registrations of these sizes, in bytes.
    ///
    /// # Errors
    /// [`ProposeError::Overloaded`]: too many wait.
    pub(crate) async fn wait(
        &self,
        identity: &str,
        sizes: impl Iterator<Item = usize>,
    ) -> Result<Permit, ProposeError> {
        let weight: usize = sizes.map(|bytes| 1 + bytes / WEIGHED_BYTES).sum();
        let weight = u32::try_from(weight).unwrap_or(u32::MAX);
        let permits = self.permits(identity);
        let in_progress = permits
            .in_progress
            .try_acquire_many_owned(weight.min(IN_PROGRESS_MAX));
        let overloaded = || ProposeError::Overloaded {
            reason: format!("{identity} has too many registrations in progress"),
        };
        let in_progress = in_progress.map_err(|_| overloaded())?;
        let proposed = permits
            .proposed
            .acquire_many_owned(weight.min(PROPOSED_MAX));
        Ok(Permit {
            // It fails only for a closed semaphore.
            _proposed: proposed.await.map_err(|_| overloaded())?,
            _in_progress: in_progress,
        })
    }

    pub(crate) fn permits(&self, identity: &str) -> Permits {
        let mut all = self.0.lock();
        if let Some(known) = all.get(identity) {
            return known.clone();
        }
        all.retain(|_, limit| Arc::strong_count(&limit.in_progress) > 1);
        all.entry(identity.to_owned()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn identity_waits_only_for_its_own_registrations() {
        let limit = RegistrationLimit::default();
        let ask = |identity: &'static str, bytes| limit.wait(identity, iter::once(bytes));
        let small = |identity| ask(identity, 100).now_or_never();
        let mut proposed: Vec<_> = (0..PROPOSED_MAX).map(|_| small("cart")).collect();
        assert!(
            proposed
                .iter()
                .all(|admission| matches!(admission, Some(Ok(_))))
        );
        assert!(small("cart").is_none());
        assert!(matches!(small("web"), Some(Ok(_))));
        proposed.pop();
        assert!(matches!(small("cart"), Some(Ok(_))));

        let mut waiting = Box::pin(ask("cart", 1 << 20));
        assert!(waiting.as_mut().now_or_never().is_none());
        let refused = ask("cart", 1 << 20).now_or_never().expect("no wait");
        assert!(matches!(refused, Err(ProposeError::Overloaded { .. })));
        drop(proposed);
        assert!(matches!(waiting.now_or_never(), Some(Ok(_))));
    }
}
