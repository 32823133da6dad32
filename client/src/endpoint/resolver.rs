//! Resolves one endpoint's hostname, sharing a lookup among concurrent connection attempts.
//!
//! `getaddrinfo` can't be canceled. With hyper-util's resolver, every attempt that times out
//! during a DNS outage would leave a thread behind, until the blocking pool is exhausted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{io, vec};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::Semaphore;
use tower::Service;
use trimtab_proto::address::is_link_local_or_metadata;

type Addresses = vec::IntoIter<SocketAddr>;
type Lookup = Shared<BoxFuture<'static, Result<Addresses, Arc<io::Error>>>>;

#[derive(Clone)]
pub(super) struct Resolver {
    permits: Arc<Semaphore>,
    latest_lookup: Arc<Mutex<Option<Lookup>>>,
}

impl Resolver {
    pub(super) fn new(permits: Arc<Semaphore>) -> Self {
        Self {
            permits,
            latest_lookup: Arc::default(),
        }
    }
}

impl Service<Name> for Resolver {
    type Response = Addresses;
    type Error = Arc<io::Error>;
    type Future = Lookup;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Lookup {
        let mut latest_lookup = self.latest_lookup.lock();
        if let Some(lookup) = &*latest_lookup
            && lookup.peek().is_none()
        {
            return lookup.clone();
        }

        let permits = Arc::clone(&self.permits);
        let lookup = async move {
            let _permit = permits.acquire().await;
            let mut addresses: Vec<_> = lookup_host((name.as_str(), 0)).await?.collect();

            // The registry rejects these addresses, but can't control what a name resolves to.
            addresses.retain(|address| !is_link_local_or_metadata(address.ip()));
            if addresses.is_empty() {
                let message = format!("{name} resolves to a link-local or cloud metadata address");
                return Err(Arc::new(io::Error::other(message)));
            }
            Ok(addresses.into_iter())
        };
        let lookup = latest_lookup.insert(lookup.boxed().shared());

        // Drive the lookup in its own task, so that it completes and releases its permit even if
        // every connection attempt has timed out.
        tokio::spawn(lookup.clone());
        lookup.clone()
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn name_of_the_metadata_service_does_not_resolve() {
        let resolver = Resolver::new(Arc::new(Semaphore::new(1)));
        let resolve = |name: &str| resolver.clone().oneshot(name.parse().unwrap());
        assert!(resolve("localhost").await.is_ok());

        // `getaddrinfo` reads this as 169.254.169.254.
        let error = resolve("0xa9fea9fe").await.unwrap_err().to_string();
        assert!(error.contains("cloud metadata"), "{error}");
    }
}
