//! The services that a process watches, and their newest views.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::Error;
use crate::load_report::Loads;
use crate::view::View;
use crate::watch::received_view::ReceivedView;

/// The maximum number of services that a process watches.
pub const SUBSCRIPTIONS_MAX: usize = 1_024;

/// The maximum length of a service name, in bytes.
const NAME_BYTES_MAX: usize = 63;

/// The known state of a service.
#[derive(Debug, Clone, Default)]
pub enum ViewState {
    /// The registry has not sent the state yet.
    #[default]
    Unknown,
    /// The service is not registered.
    Absent {
        /// The registry's revision at that time.
        revision: u64,
        /// The cluster that reported it.
        cluster: u64,
    },
    /// The newest view.
    Present {
        /// The view, as received.
        view: ReceivedView,
        /// The checksum of the encoded view; 0 after deltas.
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
        /// The cluster of the replica; 0 if the replica did not send it.
        cluster: u64,
    },
    /// From the cache of an earlier process.
    Disk {
        /// The cluster that sent the view to that process.
        cluster: u64,
    },
    /// From the client's static addresses.
    Static,
}

/// The watched services of one process. They outlive the streams on which they are watched.
#[derive(Debug, Default)]
pub struct Subscriptions {
    services: BTreeMap<Arc<str>, WatchedService>,
    /// The calls to services whose watch has ended, until their last report.
    ended: BTreeMap<Arc<str>, Arc<Loads>>,
    /// The cluster whose views this process uses; 0: not known yet.
    cluster: u64,
    last_subscriber: u64,
}

/// A watched service.
#[derive(Debug)]
pub struct WatchedService {
    pub(super) name: Arc<str>,
    /// The first balancer. It distinguishes this watch from a later watch of the same service.
    pub(super) first_subscriber: SubscriberId,
    pub(super) state: ViewState,
    loads: Arc<Loads>,
    /// The balancers of the service, each with the newest view from the registry that it uses.
    subscribers: BTreeMap<SubscriberId, AppliedView>,
}

/// Identifies the view that a balancer uses. Both fields are 0 before its first view.
#[derive(Debug, Default)]
struct AppliedView {
    cluster: u64,
    revision: u64,
}

/// Identifies a balancer of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriberId(u64);

// === impl ViewState ===

impl ViewState {
    /// The revision; 0 if the state is not known.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Unknown => 0,
            Self::Absent { revision, .. } => *revision,
            Self::Present { view, .. } => view.revision(),
        }
    }

    /// Where the state came from.
    pub fn source(&self) -> Source {
        match self {
            Self::Unknown => Source::Registry { cluster: 0 },
            Self::Absent { cluster, .. } => Source::Registry { cluster: *cluster },
            Self::Present { source, .. } => *source,
        }
    }

    /// The view to use; empty if the service is not registered. `None` if the state is not known.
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
    /// The cluster that sent the view; 0 if it is not known.
    pub fn cluster(self) -> u64 {
        match self {
            Self::Registry { cluster } | Self::Disk { cluster } => cluster,
            Self::Static => 0,
        }
    }
}

/// Checks the registry's rule for service names. For an invalid name, the registry would end the
/// stream of all services.
///
/// # Errors
/// [`Error::Invalid`], with the name and the rule.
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
            "service {service:?} must be 1 to {NAME_BYTES_MAX} of [a-z0-9._-], starting and ending with a letter or digit"
        )))
    }
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Adds a balancer of a service.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the name is not valid, or this process watches the maximum number of
    /// services.
    pub fn subscribe(&mut self, service: &str) -> Result<SubscriberId, Error> {
        check_name(service)?;
        let is_watched = self.services.contains_key(service);
        if !is_watched && self.services.len() >= SUBSCRIPTIONS_MAX {
            return Err(Error::Invalid(format!(
                "cannot watch {service:?}: this client watches {SUBSCRIPTIONS_MAX} services, \
                 the maximum; drop some or use a second client"
            )));
        }

        self.last_subscriber += 1;
        let subscriber = SubscriberId(self.last_subscriber);
        let name: Arc<str> = service.into();
        let watched = self.services.entry(Arc::clone(&name)).or_insert_with(|| {
            // An earlier watch may have calls that are not reported yet. Its counts continue.
            let loads = self
                .ended
                .remove(service)
                .unwrap_or_else(|| Arc::new(Loads::new(&name)));
            WatchedService::new(name, subscriber, loads)
        });
        watched
            .subscribers
            .insert(subscriber, AppliedView::default());
        Ok(subscriber)
    }

    /// Removes a balancer. The watch of the service ends with its last balancer. Returns whether
    /// the watch ended.
    pub fn unsubscribe(&mut self, service: &str, subscriber: SubscriberId) -> bool {
        let Some(watched) = self.services.get_mut(service) else {
            return false;
        };
        watched.subscribers.remove(&subscriber);
        let is_last = watched.subscribers.is_empty();
        if is_last && let Some(watched) = self.services.remove(service) {
            self.ended.insert(watched.name, watched.loads);
        }
        is_last
    }

    /// Takes the loads that no watch stream will report: those of the watches that have ended. With
    /// `is_closing`, it also returns those of the other watches.
    pub fn take_loads(&mut self, is_closing: bool) -> Vec<Arc<Loads>> {
        let mut loads: Vec<_> = std::mem::take(&mut self.ended).into_values().collect();
        if is_closing {
            loads.extend(self.services().map(|watched| Arc::clone(&watched.loads)));
        }
        loads
    }

    /// Call it when a balancer uses this view for all further calls.
    pub fn view_applied(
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
            *applied = AppliedView { cluster, revision };
        }
    }

    /// Uses a cached view if the state of the service is not known. Returns whether the view is
    /// used.
    pub fn use_cached_view(&mut self, service: &str, cached: ViewState) -> bool {
        match self.services.get_mut(service) {
            Some(watched) if matches!(watched.state, ViewState::Unknown) => {
                watched.state = cached;
                true
            }
            _ => false,
        }
    }

    /// Whether no service is watched.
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

    /// The cluster whose views this process uses, or 0 if it is not known. Before the first
    /// welcome, it is the cluster of a cached view.
    pub(super) fn cluster(&self) -> u64 {
        let sources = self
            .services()
            .map(|watched| watched.state.source().cluster());
        let mut clusters = std::iter::once(self.cluster).chain(sources);
        clusters.find(|cluster| *cluster != 0).unwrap_or(0)
    }

    pub(super) fn set_cluster(&mut self, cluster: u64) {
        self.cluster = cluster;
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

    /// The known state of the service.
    pub fn state(&self) -> &ViewState {
        &self.state
    }

    /// Calls to the service, for load reports.
    pub fn loads(&self) -> &Arc<Loads> {
        &self.loads
    }

    /// The oldest revision that a balancer uses; 0 if a balancer uses a view of another cluster.
    pub(super) fn applied_revision(&self, cluster: u64) -> u64 {
        let applied = self.subscribers.values().map(|view| {
            if view.cluster == cluster {
                view.revision
            } else {
                0
            }
        });
        applied.min().unwrap_or(0)
    }
}
