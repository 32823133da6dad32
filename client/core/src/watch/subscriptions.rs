//! The services that a client watches, and their latest views.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use crate::error::Error;
use crate::load_report::Loads;
use crate::view::View;
use crate::watch::received_view::ReceivedView;

/// The maximum number of services that one client can watch.
pub const SUBSCRIPTIONS_MAX: usize = 1_024;

/// The maximum length of a service name, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// The watch protocol's value for an unknown cluster ID.
const NO_CLUSTER: u64 = 0;

/// The watch protocol's value for an unknown revision. It's lower than any real revision.
const NO_REVISION: u64 = 0;

/// What the client currently knows about a service.
#[derive(Debug, Clone, Default)]
pub enum ViewState {
    /// The registry has not sent the state yet.
    #[default]
    Unknown,
    /// The service is not registered.
    Absent {
        /// The revision at which the service was reported absent.
        revision: u64,
        /// The ID of the reporting cluster.
        cluster: u64,
    },
    /// A view is available.
    Present {
        /// The view, as received.
        view: ReceivedView,
        /// The encoded view's checksum, which is sent to the registry when resubscribing. Applying
        /// a delta resets it to 0, the watch protocol's value for an unknown checksum.
        checksum: u64,
        /// Where the view came from.
        source: Source,
    },
}

/// Where a view came from. Revisions are comparable within one cluster only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// From a replica.
    Registry {
        /// The replica's cluster ID, or 0 if it didn't send one.
        cluster: u64,
    },
    /// From a disk cache written by an earlier process.
    Disk {
        /// The cluster that sent the view to that process.
        cluster: u64,
    },
    /// From the client's static addresses.
    Static,
}

/// A client's watched services, which persist across stream reconnects.
#[derive(Debug, Default)]
pub struct Subscriptions {
    services: BTreeMap<Arc<str>, WatchedService>,
    /// Unreported load for services that are no longer watched.
    unreported_loads: BTreeMap<Arc<str>, Arc<Loads>>,
    /// The ID of the cluster in use, once a replica has sent it.
    cluster: Option<NonZeroU64>,
    last_subscriber: u64,
}

/// A watched service.
#[derive(Debug)]
pub struct WatchedService {
    pub(super) name: Arc<str>,
    /// Distinguishes this watch from a later watch of the same service.
    pub(super) first_subscriber: SubscriberId,
    pub(super) state: ViewState,
    loads: Arc<Loads>,
    /// The service's balancers, and the latest registry view that each has applied, if any.
    subscribers: BTreeMap<SubscriberId, Option<AppliedView>>,
}

/// Identifies the view that a balancer uses.
#[derive(Debug)]
struct AppliedView {
    cluster: u64,
    revision: u64,
}

/// Identifies one of a service's balancers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriberId(u64);

// === impl ViewState ===

impl ViewState {
    /// Returns the revision, or 0 if the state is unknown.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Unknown => NO_REVISION,
            Self::Absent { revision, .. } => *revision,
            Self::Present { view, .. } => view.revision(),
        }
    }

    /// Returns where the state came from.
    ///
    /// [`Self::Unknown`] has no source yet, and returns [`Source::Registry`] with a cluster ID of 0
    /// as a placeholder.
    pub fn source(&self) -> Source {
        match self {
            Self::Unknown => Source::Registry {
                cluster: NO_CLUSTER,
            },
            Self::Absent { cluster, .. } => Source::Registry { cluster: *cluster },
            Self::Present { source, .. } => *source,
        }
    }

    /// Returns the view to route with, or `None` if the state is unknown.
    ///
    /// An unregistered service has an empty view.
    pub fn view(&self) -> Option<Arc<View>> {
        match self {
            Self::Unknown => None,
            Self::Absent { revision, .. } => Some(Arc::new(View {
                revision: *revision,
                ..View::default()
            })),
            Self::Present { view, .. } => Some(Arc::clone(view.view())),
        }
    }
}

// === impl Source ===

impl Source {
    /// Returns the ID of the cluster that sent the view, or 0 if unknown.
    pub fn cluster(self) -> u64 {
        match self {
            Self::Registry { cluster } | Self::Disk { cluster } => cluster,
            Self::Static => NO_CLUSTER,
        }
    }
}

/// Validates a service name using the registry's rules.
///
/// Subscribing to an invalid name would make the registry close the stream that all services share.
///
/// # Errors
///
/// Returns [`Error::Invalid`] with a message that explains the naming rules.
pub fn check_name(service: &str) -> Result<(), Error> {
    let is_allowed = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = service.as_bytes();
    let is_valid = bytes.len() <= NAME_BYTES_MAX
        && bytes.iter().all(is_allowed)
        && is_end(bytes.first())
        && is_end(bytes.last());

    if is_valid {
        Ok(())
    } else {
        Err(Error::Invalid(format!(
            "invalid service name {service:?}: must be 1 to {NAME_BYTES_MAX} characters from \
             [a-z0-9._-], starting and ending with a letter or digit"
        )))
    }
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Subscribes a balancer to `service`, starting a watch if the service isn't already watched.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the name is invalid or the watch would exceed
    /// [`SUBSCRIPTIONS_MAX`].
    pub fn subscribe(&mut self, service: &str) -> Result<SubscriberId, Error> {
        check_name(service)?;
        let is_watched = self.services.contains_key(service);
        if !is_watched && self.services.len() >= SUBSCRIPTIONS_MAX {
            return Err(Error::Invalid(format!(
                "cannot watch {service:?}: this client has reached the limit of \
                 {SUBSCRIPTIONS_MAX} services; drop unused services or create another client"
            )));
        }

        self.last_subscriber += 1;
        let subscriber = SubscriberId(self.last_subscriber);
        let name: Arc<str> = service.into();
        let watched = self.services.entry(Arc::clone(&name)).or_insert_with(|| {
            // Carry over any unreported load from an earlier watch of this service.
            let loads = self
                .unreported_loads
                .remove(service)
                .unwrap_or_else(|| Arc::new(Loads::new(&name)));
            WatchedService::new(name, subscriber, loads)
        });
        watched.subscribers.insert(subscriber, None);
        Ok(subscriber)
    }

    /// Unsubscribes a balancer. Returns `true` if no subscribers remain, which ends the watch.
    pub fn unsubscribe(&mut self, service: &str, subscriber: SubscriberId) -> bool {
        let Some(watched) = self.services.get_mut(service) else {
            return false;
        };
        watched.subscribers.remove(&subscriber);
        let is_last = watched.subscribers.is_empty();
        if is_last && let Some(watched) = self.services.remove(service) {
            self.unreported_loads.insert(watched.name, watched.loads);
        }
        is_last
    }

    /// Takes the unreported load for services that are no longer watched.
    pub fn take_unwatched_loads(&mut self) -> Vec<Arc<Loads>> {
        std::mem::take(&mut self.unreported_loads)
            .into_values()
            .collect()
    }

    /// Like [`Self::take_unwatched_loads`], but also includes the services still being watched.
    pub fn take_all_loads(&mut self) -> Vec<Arc<Loads>> {
        let mut loads = self.take_unwatched_loads();
        loads.extend(self.services().map(|watched| Arc::clone(&watched.loads)));
        loads
    }

    /// Records that a balancer now routes all new requests using `revision`.
    pub fn mark_view_applied(
        &mut self,
        service: &str,
        subscriber: SubscriberId,
        revision: u64,
        source: Source,
    ) {
        if let Source::Registry { cluster } = source
            && let Some(watched) = self.services.get_mut(service)
            && let Some(applied) = watched.subscribers.get_mut(&subscriber)
        {
            *applied = Some(AppliedView { cluster, revision });
        }
    }

    /// Installs a cached view if the service's state is still unknown. Returns `true` if the view
    /// was installed.
    pub fn use_cached_view(&mut self, service: &str, cached: ViewState) -> bool {
        match self.services.get_mut(service) {
            Some(watched) if matches!(watched.state, ViewState::Unknown) => {
                watched.state = cached;
                true
            }
            _ => false,
        }
    }

    /// Returns `true` if no services are being watched.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Returns a watched service.
    pub fn get(&self, service: &str) -> Option<&WatchedService> {
        self.services.get(service)
    }

    pub(super) fn get_mut(&mut self, service: &str) -> Option<&mut WatchedService> {
        self.services.get_mut(service)
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &WatchedService> {
        self.services.values()
    }

    /// Returns the ID of the cluster in use, or 0 if unknown.
    ///
    /// Until the first `Welcome` message, the ID is taken from a cached view.
    pub(super) fn cluster(&self) -> u64 {
        if let Some(cluster) = self.cluster {
            return cluster.get();
        }

        self.services()
            .map(|watched| watched.state.source().cluster())
            .find(|cluster| *cluster != NO_CLUSTER)
            .unwrap_or(NO_CLUSTER)
    }

    pub(super) fn set_cluster(&mut self, cluster: u64) {
        self.cluster = NonZeroU64::new(cluster);
    }
}

// === impl WatchedService ===

impl WatchedService {
    fn new(name: Arc<str>, first_subscriber: SubscriberId, loads: Arc<Loads>) -> Self {
        Self {
            loads,
            name,
            first_subscriber,
            state: ViewState::Unknown,
            subscribers: BTreeMap::new(),
        }
    }

    /// Returns what is currently known about the service.
    pub fn state(&self) -> &ViewState {
        &self.state
    }

    /// Returns the service's request statistics for load reports.
    pub fn loads(&self) -> &Arc<Loads> {
        &self.loads
    }

    /// Returns the oldest revision in use by any balancer, or 0 if some balancer hasn't applied a
    /// view from `cluster` yet.
    pub(super) fn applied_revision(&self, cluster: u64) -> u64 {
        let revisions = self.subscribers.values().map(|applied| match applied {
            Some(view) if view.cluster == cluster => view.revision,
            _ => NO_REVISION,
        });
        revisions.min().unwrap_or(NO_REVISION)
    }
}
