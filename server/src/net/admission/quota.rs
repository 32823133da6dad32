//! Per-identity resource quotas.
//!
//! All of an identity's connections to a replica share one quota, so a client gains nothing by
//! opening more connections.

use std::collections::HashMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};

use http::Extensions;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::PollSemaphore;
use trimtab_tls::Identity;

use crate::auth::client_connection::ClientConnection;
use crate::net::admission::limits::{
    ACK_COLLECTIONS_MAX, IN_FLIGHT_WEIGHT_MAX, LEASES_MAX, RUNNABLE_TASKS_MAX, RUNNING_WEIGHT_MAX,
    SUBSCRIPTIONS_PER_KEEPALIVE_STREAM,
};
use crate::net::admission::rejection::AdmissionError;

/// The resource quota for one unprivileged client identity (a tenant).
///
/// A request that would exceed a [`Resource`] limit is rejected. The other limits are semaphores,
/// so a request that reaches one of them waits instead.
#[derive(Debug)]
pub(crate) struct Quota {
    /// Current usage, indexed by [`Resource`].
    used: [AtomicUsize; 4],
    subscriptions_max: usize,
    /// Limits the total weight of running changes and long reads.
    running: Semaphore,
    /// Limits the tenant's tasks in Tokio's run queue. See [`Quota::run_task`].
    runnable: Arc<Semaphore>,
    ack_collections: Arc<Semaphore>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    Requests,
    Subscriptions,
    Leases,
    /// Counted apart from subscriptions, so that a service's callers can't starve its instances.
    KeepaliveStreams,
}

/// A reservation against a quota, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    /// `None` if the client is exempt from quotas.
    quota: Option<Arc<Quota>>,
    resource: Resource,
    amount: usize,
}

/// The quotas of all connected tenants.
#[derive(Debug)]
pub(super) struct Quotas {
    subscriptions_max: usize,
    quotas_by_tenant: Mutex<HashMap<Tenant, Weak<Quota>>>,
}

#[derive(Debug, Eq, Hash, PartialEq)]
enum Tenant {
    Identity(Identity),
    /// Clients without a certificate, grouped by IP address.
    Host(IpAddr),
}

impl Quota {
    /// Returns the semaphore that limits the client's concurrent ack collections, or `None` if it's
    /// exempt from quotas.
    pub(crate) fn ack_collections(request: &Extensions) -> Option<Arc<Semaphore>> {
        Some(Arc::clone(&request.get::<Arc<Quota>>()?.ack_collections))
    }

    /// Waits for capacity to run a change or long read of the given weight.
    pub(super) async fn wait_to_run(&self, weight: usize) -> Option<SemaphorePermit<'_>> {
        let weight = weight.min(RUNNING_WEIGHT_MAX) as u32;
        // Acquiring fails only if the semaphore is closed.
        self.running.acquire_many(weight).await.ok()
    }

    /// Runs `task`, limiting how many of this identity's tasks are runnable at a time.
    ///
    /// Tokio runs tasks in the order they were woken. Without a limit, an identity with thousands
    /// of streams could fill the run queue and delay other identities' keepalives.
    pub(crate) async fn run_task<F: Future>(&self, task: F) -> F::Output {
        let mut task = pin!(task);
        let mut runnable = PollSemaphore::new(Arc::clone(&self.runnable));
        let mut permit = None;
        poll_fn(|context| {
            if let Some(_permit) = permit.take() {
                return task.as_mut().poll(context);
            }
            // A permit stands for a place in the run queue. Acquire one and then yield, so that the
            // task holds the permit while it's queued.
            permit = Some(ready!(runnable.poll_acquire(context)));
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }

    fn take(&self, resource: Resource, amount: usize) -> Result<(), AdmissionError> {
        let (max, rejection) = match resource {
            Resource::Requests => (IN_FLIGHT_WEIGHT_MAX, AdmissionError::RequestQuota),
            Resource::Subscriptions => {
                let max = self.subscriptions_max;
                (max, AdmissionError::SubscriptionQuota(max))
            }
            Resource::Leases => (LEASES_MAX, AdmissionError::LeaseQuota(LEASES_MAX)),
            Resource::KeepaliveStreams => {
                let max = self.subscriptions_max / SUBSCRIPTIONS_PER_KEEPALIVE_STREAM;
                (max, AdmissionError::KeepaliveQuota(max))
            }
        };

        let add = |used: usize| used.checked_add(amount).filter(|sum| *sum <= max);
        let used = &self.used[resource as usize];
        let taken = used.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        taken.map(drop).map_err(|_| rejection)
    }

    fn release(&self, resource: Resource, amount: usize) {
        self.used[resource as usize].fetch_sub(amount, Ordering::Relaxed);
    }
}

impl Permit {
    /// Creates an empty permit against the requesting client's quota, for a stream to resize as
    /// needed.
    pub(crate) fn for_stream(request: &Extensions, resource: Resource) -> Permit {
        Permit::empty(request.get().cloned(), resource)
    }

    pub(super) fn empty(quota: Option<Arc<Quota>>, resource: Resource) -> Permit {
        Permit {
            quota,
            resource,
            amount: 0,
        }
    }

    pub(super) fn acquire(
        quota: &Arc<Quota>,
        resource: Resource,
        amount: usize,
    ) -> Result<Permit, AdmissionError> {
        quota.take(resource, amount)?;
        Ok(Permit {
            quota: Some(Arc::clone(quota)),
            resource,
            amount,
        })
    }

    /// Changes the reserved amount. Growing fails if it would exceed the quota, while shrinking
    /// always succeeds.
    pub(crate) fn resize(&mut self, amount: usize) -> Result<(), AdmissionError> {
        match &self.quota {
            Some(quota) if amount > self.amount => {
                quota.take(self.resource, amount - self.amount)?
            }
            Some(quota) if amount < self.amount => {
                quota.release(self.resource, self.amount - amount)
            }
            _ => {}
        }
        self.amount = amount;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(quota) = &self.quota {
            quota.release(self.resource, self.amount);
        }
    }
}

impl Quotas {
    pub(super) fn new(subscriptions_max: usize) -> Quotas {
        Quotas {
            subscriptions_max,
            quotas_by_tenant: Mutex::default(),
        }
    }

    /// Returns the quota shared by all of the client's connections, or `None` if it isn't a tenant.
    pub(super) fn for_client(&self, client: &ClientConnection) -> Option<Arc<Quota>> {
        if !client.is_tenant() {
            return None;
        }
        let tenant = match client.identity() {
            Some(identity) => Tenant::Identity(identity.clone()),
            None => Tenant::Host(client.address.ip()),
        };

        // Amortize cleanup by pruning unused quotas only when the map is about to grow.
        let mut quotas_by_tenant = self.quotas_by_tenant.lock();
        if quotas_by_tenant.len() == quotas_by_tenant.capacity() {
            quotas_by_tenant.retain(|_, quota| quota.strong_count() > 0);
        }

        let entry = quotas_by_tenant.entry(tenant).or_default();
        let quota = entry.upgrade().unwrap_or_else(|| {
            Arc::new(Quota {
                used: Default::default(),
                subscriptions_max: self.subscriptions_max,
                ack_collections: Arc::new(Semaphore::new(ACK_COLLECTIONS_MAX)),
                running: Semaphore::new(RUNNING_WEIGHT_MAX),
                runnable: Arc::new(Semaphore::new(RUNNABLE_TASKS_MAX)),
            })
        });
        *entry = Arc::downgrade(&quota);
        Some(quota)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::task::{JoinSet, yield_now};
    use trimtab_tls::{Certificate, Role};

    use super::*;
    use crate::auth::access::Subject;
    use crate::net::admission::limits::LONG_READ_WEIGHT;

    /// Returns the quota for a new connection with the given role.
    fn connect(quotas: &Quotas, role: Role) -> Option<Arc<Quota>> {
        let mut client = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        client.certificate = Some(Certificate {
            identity: role.to_string().as_str().into(),
            not_before: 0,
            not_after: u64::MAX,
            issued_at: 0,
        });
        client.subject = Subject::Role(role);
        quotas.for_client(&client)
    }

    fn service(quotas: &Quotas, name: &str) -> Arc<Quota> {
        connect(quotas, Role::Service(name.into())).expect("a quota")
    }

    #[test]
    fn connections_of_one_identity_share_a_quota() {
        let quotas = Quotas::new(10);
        let subscribe = |name, amount| {
            Permit::acquire(&service(&quotas, name), Resource::Subscriptions, amount)
        };
        let mut first = subscribe("cart", 9).expect("free");
        let mut second = subscribe("cart", 1).expect("free");
        assert_eq!(second.resize(2), Err(AdmissionError::SubscriptionQuota(10)));
        subscribe("web", 10).expect("another quota");
        first.resize(8).expect("fewer");
        second.resize(2).expect("free again");
        drop(first);
        subscribe("cart", 8).expect("free again");
    }

    #[test]
    fn keepalive_streams_have_their_own_limit() {
        let quota = service(&Quotas::new(2 * SUBSCRIPTIONS_PER_KEEPALIVE_STREAM), "cart");
        let open = || Permit::acquire(&quota, Resource::KeepaliveStreams, 1);
        let _watches = Permit::acquire(&quota, Resource::Subscriptions, quota.subscriptions_max)
            .expect("free");

        let _streams = [open(), open()].map(|permit| permit.expect("free"));
        assert_eq!(open().err(), Some(AdmissionError::KeepaliveQuota(2)));
    }

    #[test]
    fn operators_replicas_and_clients_without_tls_have_no_quota() {
        let quotas = Quotas::new(10);
        assert!(connect(&quotas, Role::Operator("ann".into())).is_none());
        assert!(connect(&quotas, Role::Replica(Some(1))).is_none());
        let plaintext = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        assert!(quotas.for_client(&plaintext).is_none());
    }

    #[test]
    fn long_reads_are_isolated_between_identities() {
        let quotas = Quotas::new(10);
        let connections: Vec<_> = (0..1_000).map(|_| service(&quotas, "cart")).collect();
        let running: Vec<_> = connections
            .iter()
            .filter_map(|quota| quota.wait_to_run(LONG_READ_WEIGHT).now_or_never())
            .collect();
        assert_eq!(running.len(), RUNNING_WEIGHT_MAX / LONG_READ_WEIGHT);
        let other = service(&quotas, "web");
        assert!(other.wait_to_run(LONG_READ_WEIGHT).now_or_never().is_some());
    }

    #[tokio::test]
    async fn busy_identity_does_not_starve_other_tasks() {
        const TASKS: usize = 100 * RUNNABLE_TASKS_MAX;
        let (quotas, done) = (Quotas::new(10), Arc::new(AtomicUsize::new(0)));
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            let (quota, done) = (service(&quotas, "cart"), Arc::clone(&done));
            let work = async move { done.fetch_add(1, Ordering::Relaxed) };
            tasks.spawn(async move { quota.run_task(work).await });
        }
        let other = tokio::spawn(async move {
            yield_now().await;
            done.load(Ordering::Relaxed)
        });
        let before = other.await.expect("no panic");
        assert!(before <= 2 * RUNNABLE_TASKS_MAX, "{before}");
        assert_eq!(tasks.join_all().await.len(), TASKS);
    }
}
