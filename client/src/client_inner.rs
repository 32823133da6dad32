//! The state that a client shares with its balancers and registrations.

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use trimtab_client_core::caller_info::CallerInfo;

use crate::endpoint::context::{ConnectionContext, Protocol};
use crate::error::Error;
use crate::local_release::LocalRelease;
use crate::registration::keepalive;
use crate::registration::leases::Leases;
use crate::registry::cache::{self, Cache};
use crate::registry::final_report::FinalReporter;
use crate::registry::replicas::Replicas;
use crate::registry::subscriptions::{SharedSubscriptions, Subscription};
use crate::registry::watch_task;
use crate::service::ServiceChannel;
use crate::static_addresses::StaticAddresses;
use crate::tls::{Credentials, InstanceTls, PeerVerification};

/// Owns the registry streams and tracks the service channels.
///
/// The streams close once this value and all of its channels are dropped.
pub(crate) struct ClientInner {
    replicas: Replicas,
    caller: Arc<CallerInfo>,
    /// This process's certificate, or `None` if TLS is disabled.
    credentials: Option<Credentials>,
    local_release: LocalRelease,
    subscriptions: Arc<SharedSubscriptions>,
    static_addresses: StaticAddresses,
    runtime: Handle,
    leases: Arc<Leases>,
    /// Balancers of the same service with the same connection settings share a channel.
    channels: Mutex<Channels>,
    /// Keeps views on disk for the next process.
    cache: Option<Arc<Cache>>,
    stop: CancellationToken,
    /// Cancels `stop` once the client and all of its channels are dropped.
    stop_guard: Arc<DropGuard>,
}

/// Weak references, so that a channel closes along with its last balancer.
type Channels = HashMap<ChannelKey, Weak<ServiceChannel>>;

/// A service name and its connection settings.
#[derive(PartialEq, Eq, Hash)]
struct ChannelKey {
    service: Arc<str>,
    protocol: Protocol,
    verification: Option<PeerVerification>,
}

impl ClientInner {
    /// Spawns the watch, final report and keepalive tasks.
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
    pub(crate) fn start(
        replicas: Replicas,
        caller: Arc<CallerInfo>,
        local_release: LocalRelease,
        credentials: Option<Credentials>,
        static_addresses: StaticAddresses,
        cache_dir: Option<PathBuf>,
    ) -> Self {
        let stop = CancellationToken::new();
        let cache = cache_dir.map(|directory| {
            let endpoints = replicas.endpoints().map(str::to_owned).collect();
            Arc::new(Cache::new(directory, endpoints))
        });

        let subscriptions = Arc::new(SharedSubscriptions::default());
        tokio::spawn(watch_task::run(
            replicas.clone(),
            local_release.subscribe(),
            Arc::clone(&subscriptions),
            stop.clone(),
        ));

        let final_reporter = FinalReporter {
            replicas: replicas.clone(),
            caller: local_release.subscribe(),
            subscriptions: Arc::clone(&subscriptions),
        };
        tokio::spawn(final_reporter.run(stop.clone()));

        let leases = Arc::new(Leases::default());
        tokio::spawn(keepalive::run(
            replicas.clone(),
            Arc::clone(&leases),
            stop.clone(),
        ));

        Self {
            replicas,
            caller,
            credentials,
            local_release,
            subscriptions,
            static_addresses,
            runtime: Handle::current(),
            leases,
            channels: Mutex::default(),
            cache,
            stop: stop.clone(),
            stop_guard: Arc::new(stop.drop_guard()),
        }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    pub(crate) fn caller_id(&self) -> &str {
        &self.caller.id
    }

    /// Returns this process's zone, or an empty string if unknown.
    pub(crate) fn zone(&self) -> &str {
        &self.caller.zone
    }

    pub(crate) fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    pub(crate) fn local_release(&self) -> &LocalRelease {
        &self.local_release
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the shared channel for this service and these settings, creating it if necessary.
    pub(crate) fn channel(
        &self,
        service: &str,
        protocol: Protocol,
        verification: Option<&PeerVerification>,
    ) -> Result<Arc<ServiceChannel>, Error> {
        let mut channels = self.channels.lock();
        let service: Arc<str> = service.into();
        let key = ChannelKey {
            service: Arc::clone(&service),
            protocol,
            verification: verification.cloned(),
        };
        if let Some(channel) = channels.get(&key).and_then(Weak::upgrade) {
            return Ok(channel);
        }
        channels.retain(|_, channel| channel.strong_count() > 0);

        let tls = InstanceTls::new(self.credentials.clone(), verification)?;
        let subscription = match self.static_addresses.subscribe(&service)? {
            Some(pinned) => pinned,
            None => self.watch(service)?,
        };

        let channel = Arc::new(ServiceChannel::start(
            subscription,
            ConnectionContext::new(protocol, tls, self.runtime.clone()),
            Arc::clone(&self.caller),
            Arc::clone(&self.stop_guard),
        ));
        channels.insert(key, Arc::downgrade(&channel));
        Ok(channel)
    }

    fn watch(&self, service: Arc<str>) -> Result<Subscription, Error> {
        let subscription = self.subscriptions.subscribe(&service)?;
        if let Some(cache) = &self.cache {
            self.runtime.spawn(cache::run(
                Arc::clone(cache),
                Arc::clone(&self.subscriptions),
                service,
                subscription.view_state(),
                self.stop.clone(),
            ));
        }
        Ok(subscription)
    }

    /// Loads a service's cached view immediately, unless the registry has already responded.
    pub(crate) async fn use_cached_view(&self, service: &Arc<str>) {
        if let Some(cache) = &self.cache {
            cache::use_cached_view(cache, &self.subscriptions, service).await;
        }
    }
}

impl fmt::Debug for ClientInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientInner")
            .field("caller_id", &self.caller_id())
            .field("replicas", &self.replicas)
            .finish_non_exhaustive()
    }
}
