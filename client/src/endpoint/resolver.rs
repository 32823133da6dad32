//! Resolves one endpoint's hostname, sharing a lookup among concurrent connection attempts.
//!
//! `getaddrinfo` can't be cancelled. With hyper-util's resolver, every attempt that times out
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

type Addresses = vec::IntoIter<SocketAddr>;
type Lookup = Shared<BoxFuture<'static, Result<Addresses, Arc<io::Error>>>>;

#[derive(Clone)]
pub(super) struct Resolver {
    limit: Arc<Semaphore>,
    latest: Arc<Mutex<Option<Lookup>>>,
}

impl Resolver {
    pub(super) fn new(limit: Arc<Semaphore>) -> Self {
        Self {
            limit,
            latest: Arc::default(),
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
        let mut latest = self.latest.lock();
        if let Some(lookup) = &*latest
            && lookup.peek().is_none()
        {
            return lookup.clone();
        }

        let limit = Arc::clone(&self.limit);
        let lookup = async move {
            let _permit = limit.acquire().await;
            let addresses: Vec<_> = lookup_host((name.as_str(), 0)).await?.collect();
            Ok(addresses.into_iter())
        };
        let lookup = latest.insert(lookup.boxed().shared());

        // The task releases the permit even if every attempt has given up.
        tokio::spawn(lookup.clone());
        lookup.clone()
    }
}
