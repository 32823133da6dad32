//! The state that a client shares with its balancers and registrations.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_tls::Credentials;

use crate::endpoint::subchannel::Protocol;
use crate::endpoint::tls::{InstanceTls, Proof};
use crate::error::Error;
use crate::registration::keepalive;
use crate::registration::leases::Leases;
use crate::registry::cache::{self, Cache};
use crate::registry::last_report::LastReports;
use crate::registry::replicas::Replicas;
use crate::registry::subscriptions::SharedSubscriptions;
use crate::registry::watch_task;
use crate::service::ServiceChannel;

/// The streams to the registry and the channels to services. The streams end when this value and
/// all its channels are dropped.
pub(crate) struct ClientInner {
    replicas: Replicas,
    caller: Arc<CallerInfo>,
    /// The certificate of this process. `None`: it uses no TLS.
    credentials: Option<Credentials>,
    /// Whether this process accepts calls over TLS.
    serves_tls: AtomicBool,
    subscriptions: Arc<SharedSubscriptions>,
    leases: Arc<Leases>,
    /// Balancers of the same service with the same connection settings share a channel.
    channels: Mutex<Channels>,
    /// Keeps views on disk for the next process.
    cache: Option<Arc<Cache>>,
    stop: CancellationToken,
    streams: Arc<DropGuard>,
}

/// By service and connection settings.
type Channels = HashMap<(Arc<str>, Protocol, Option<Proof>), Weak<ServiceChannel>>;

impl ClientInner {
    /// Starts the tasks that watch views, report calls and send keepalives.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub(crate) fn start(
        replicas: Replicas,
        caller: CallerInfo,
        credentials: Option<Credentials>,
        cache_dir: Option<PathBuf>,
    ) -> Self {
        let caller = Arc::new(caller);
        let stop = CancellationToken::new();
        let cache = cache_dir.map(|directory| {
            let endpoints = replicas.endpoints().map(str::to_owned).collect();
            Arc::new(Cache::new(directory, endpoints))
        });
        let subscriptions = Arc::new(SharedSubscriptions::default());
        tokio::spawn(watch_task::run(
            replicas.clone(),
            Arc::clone(&caller),
            Arc::clone(&subscriptions),
            stop.clone(),
        ));
        let last_reports = LastReports {
            replicas: replicas.clone(),
            caller: Arc::clone(&caller),
            subscriptions: Arc::clone(&subscriptions),
        };
        tokio::spawn(last_reports.run(stop.clone()));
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
            serves_tls: AtomicBool::new(false),
            subscriptions,
            leases,
            channels: Mutex::default(),
            cache,
            stop: stop.clone(),
            streams: Arc::new(stop.drop_guard()),
        }
    }

    pub(crate) fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    pub(crate) fn caller_id(&self) -> &str {
        &self.caller.id
    }

    /// The certificate to accept calls with. `None`: without TLS.
    pub(crate) fn credentials_to_serve(&self) -> Option<Credentials> {
        let has_tls = self.credentials.is_some();
        self.serves_tls.store(has_tls, Ordering::Relaxed);
        self.credentials.clone()
    }

    pub(crate) fn serves_tls(&self) -> bool {
        self.serves_tls.load(Ordering::Relaxed)
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the channel to a service. Balancers with the same connection settings share it.
    pub(crate) fn channel(
        &self,
        service: &str,
        protocol: Protocol,
        proof: Option<&Proof>,
    ) -> Result<Arc<ServiceChannel>, Error> {
        let mut channels = self.channels.lock();
        let service: Arc<str> = service.into();
        let key = (Arc::clone(&service), protocol, proof.cloned());
        if let Some(channel) = channels.get(&key).and_then(Weak::upgrade) {
            return Ok(channel);
        }
        channels.retain(|_, channel| channel.strong_count() > 0);
        let tls = InstanceTls::new(self.credentials.clone(), proof)?;
        let subscription = self.subscriptions.subscribe(&service)?;
        if let Some(cache) = &self.cache {
            tokio::spawn(cache::run(
                Arc::clone(cache),
                Arc::clone(&self.subscriptions),
                service,
                subscription.view_state(),
                self.stop.clone(),
            ));
        }
        let channel = Arc::new(ServiceChannel::start(
            subscription,
            protocol,
            tls,
            Arc::clone(&self.caller),
            Arc::clone(&self.streams),
        ));
        channels.insert(key, Arc::downgrade(&channel));
        Ok(channel)
    }

    /// Uses the cached view of a service at once if the registry has sent nothing yet.
    pub(crate) async fn use_cached_view(&self, service: &Arc<str>) {
        if let Some(cache) = &self.cache {
            cache::use_cached_view(cache, &self.subscriptions, service).await;
        }
    }
}
