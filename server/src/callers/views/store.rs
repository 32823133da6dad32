//! The latest view of each service, encoded once and shared by all readers and callers.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use dashmap::DashMap;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::sleep;
use tracing::debug;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::source::SourceNamespace;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::callers::views::encoded_view::{Published, PublishedView};
use crate::callers::views::listeners::{Listener, Listeners, Position};
use crate::callers::views::notifier::Notifier;

/// How often the views of groups are updated if no caller reads them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The latest views of all services. One thread publishes them; reads do not wait for it.
#[derive(Debug)]
pub struct Views {
    services: DashMap<ServiceName, Arc<WatchedService>>,
    revision: AtomicU64,
    /// Services whose callers are being woken. No service is in the queue twice.
    wake_queue: Mutex<VecDeque<Arc<WatchedService>>>,
    wake_signal: Notify,
    /// Changes when a service begins, ends, or allows other namespaces.
    service_list: watch::Sender<u64>,
    /// The namespaces that each service allows. A service that allows none has no entry.
    namespaces: DashMap<ServiceName, Vec<SourceNamespace>>,
}

/// One service, or one watched name of a group: its latest view and its callers.
#[derive(Debug)]
struct WatchedService {
    latest: RwLock<Arc<Published>>,
    listeners: Mutex<Listeners>,
    /// For the name of a group, the number of times that the service of the group has changed.
    group_changes: AtomicU64,
    /// The value of `group_changes` when `latest` was computed. If `group_changes` is higher,
    /// `latest` is outdated.
    computed_changes: AtomicU64,
    /// Held while the view of a group is computed.
    computing: Mutex<()>,
}

#[derive(Debug)]
pub struct Subscription {
    position: Position,
    listener: Arc<Listener>,
    watched: Arc<WatchedService>,
    views: Arc<Views>,
}

impl Views {
    pub fn new() -> Arc<Views> {
        Arc::new(Views {
            services: DashMap::new(),
            revision: AtomicU64::new(0),
            wake_queue: Mutex::default(),
            wake_signal: Notify::new(),
            service_list: watch::Sender::new(0),
            namespaces: DashMap::new(),
        })
    }

    /// Wakes the callers of services that changed, in batches. So the answer to a
    /// change, and all other requests, do not wait for thousands of callers.
    pub async fn run(&self) {
        let wake = async {
            loop {
                self.wake_signal.notified().await;
                while self.wake_batch() {
                    requeue().await;
                }
            }
        };
        tokio::join!(wake, self.refresh_groups());
    }

    /// Updates the views of groups whose callers read nothing. Otherwise each name would keep
    /// another old view in memory.
    async fn refresh_groups(&self) {
        loop {
            sleep(REFRESH_INTERVAL).await;
            let stale: Vec<ServiceName> = self
                .services
                .iter()
                .filter(|entry| entry.is_stale())
                .map(|entry| entry.key().clone())
                .collect();
            for name in stale {
                self.latest(&name);
                yield_now().await;
            }
        }
    }

    /// Wakes the next batch of callers. Returns false if there was none.
    pub fn wake_batch(&self) -> bool {
        let Some(watched) = self.wake_queue().pop_front() else {
            return false;
        };
        let has_more = watched.listeners().wake_batch();
        if has_more {
            self.wake_queue().push_back(watched);
        }
        true
    }

    fn wake_queue(&self) -> MutexGuard<'_, VecDeque<Arc<WatchedService>>> {
        self.wake_queue.lock()
    }

    /// The log index up to which the views are current.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// The latest view of a service, or of one group that is named as `GROUP.SERVICE`.
    pub fn latest(&self, service: &ServiceName) -> Arc<Published> {
        let watched = self.services.get(service);
        match watched.map(|watched| Arc::clone(&watched)) {
            Some(watched) => self.read(service, &watched),
            None => {
                let revision = self.revision();
                let group = self.group(service);
                group.unwrap_or_else(|| Arc::new(Published::Absent(revision)))
            }
        }
    }

    /// The latest view of a watched name. The view of a group is computed here, not when its
    /// service changes: a service can have a hundred groups, and the Raft thread publishes the
    /// changes.
    fn read(&self, name: &ServiceName, watched: &WatchedService) -> Arc<Published> {
        if watched.is_stale() {
            let _computing = watched.computing.lock();
            let changes = watched.group_changes.load(Ordering::Acquire);
            let before = watched.latest();
            // Another reader may have computed the view while this one waited for the lock. And if
            // a service has this name by now, a group must not replace its view.
            if watched.is_stale() && !before.is_service() {
                let callers = watched.listeners().len();
                watched.advance(self.group_or_absent(name, before.present(), callers));
            }
            watched.computed_changes.store(changes, Ordering::Release);
        }
        watched.latest()
    }

    /// The view of a group for its callers, with the difference from the one before, or `Absent`.
    fn group_or_absent(
        &self,
        name: &ServiceName,
        before: Option<&PublishedView>,
        callers: usize,
    ) -> Published {
        let revision = self.revision();
        match self
            .group(name)
            .as_ref()
            .and_then(|published| published.present())
        {
            Some(group) => {
                let mut view = PublishedView::after(before, group.view.clone(), callers);
                view.share_encoder(Some(group));
                Published::Present(Box::new(view))
            }
            None => Published::Absent(revision),
        }
    }

    /// The view of the group that is named as `GROUP.SERVICE`.
    fn group(&self, name: &ServiceName) -> Option<Arc<Published>> {
        let (group, service) = name.split_group()?;
        let latest = self.services.get(&service)?.latest();
        if !latest.is_service() {
            return None;
        }
        latest.present()?.group_view(&group)
    }

    pub fn services(&self) -> BTreeSet<ServiceName> {
        let exists = |watched: &WatchedService| watched.latest().is_service();
        let existing = self.services.iter().filter(|entry| exists(entry));
        existing.map(|entry| entry.key().clone()).collect()
    }

    /// Changes when a service begins, ends, or allows other namespaces.
    pub fn service_list(&self) -> watch::Receiver<u64> {
        self.service_list.subscribe()
    }

    /// Subscribes to a service, which need not exist. `notifier` is notified now and after each
    /// change. A slow caller skips to the latest view: nothing is queued.
    pub fn subscribe(
        self: &Arc<Views>,
        service: &ServiceName,
        notifier: &Arc<Notifier>,
    ) -> Subscription {
        let listener = Arc::new(Listener::new(service, notifier));
        // An unknown name may be the name of a group. The new entry starts with one pending change,
        // so that the first read computes the view of that group.
        let unknown = || WatchedService::new(1);

        // The listener is added while the entry is locked, so that `forget` does not remove the
        // entry as unused.
        let entry = self.services.entry(service.clone()).or_insert_with(unknown);
        let watched = Arc::clone(&entry);
        let position = watched.listeners().add(Arc::clone(&listener));
        drop(entry);

        listener.notify();
        Subscription {
            position,
            listener,
            watched,
            views: Arc::clone(self),
        }
    }

    /// Publishes the views of the `changed` services, and marks the watched views of their groups
    /// as outdated.
    pub fn publish<'a>(
        &self,
        registry: &Registry,
        changed: impl IntoIterator<Item = &'a ServiceName>,
    ) {
        let revision = registry.applied().index;
        let mut groups = Vec::new();
        for service in changed {
            self.set_namespaces(service, registry.allowed_in(service));
            let before = self.services.get(service).map(|watched| watched.latest());
            match registry.view(service) {
                Some(view) => self.put(service, view),
                None => {
                    self.end(service, revision);
                    // No service has this name, but a group may have it as `GROUP.SERVICE`.
                    groups.push(service.clone());
                }
            }
            groups.extend(self.watched_groups(registry, service, before.as_deref()));
        }

        self.revision.store(revision, Ordering::Release);

        for name in groups {
            let watched = self.services.get(&name);
            if let Some(watched) = watched.map(|watched| Arc::clone(&watched)) {
                watched.group_changes.fetch_add(1, Ordering::Release);
                self.wake(watched);
            }
        }
    }

    /// Whether a service may have instances in this namespace.
    pub fn allows(&self, service: &ServiceName, namespace: &SourceNamespace) -> bool {
        self.namespaces
            .get(service)
            .is_some_and(|allowed| allowed.contains(namespace))
    }

    /// Publishes the namespaces of all services. Allowing or denying a namespace changes no view,
    /// so [`Views::publish`] would not notice it.
    pub fn publish_namespaces(&self, registry: &Registry) {
        for (service, allowed) in registry.allowed() {
            self.set_namespaces(service, allowed);
        }
    }

    fn set_namespaces(&self, service: &ServiceName, allowed: &[SourceNamespace]) {
        let before = match allowed {
            [] => self.namespaces.remove(service).map(|(_, before)| before),
            _ => self.namespaces.insert(service.clone(), allowed.to_vec()),
        };
        if before.unwrap_or_default() != allowed {
            self.service_list
                .send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    /// Watched names of groups of a service, also of groups that ended.
    fn watched_groups(
        &self,
        registry: &Registry,
        service: &ServiceName,
        before: Option<&Published>,
    ) -> Vec<ServiceName> {
        let mut groups: BTreeSet<&GroupName> = BTreeSet::new();
        if let Some(current) = registry.service(service) {
            groups.extend(current.groups().map(|group| &group.name));
        }
        if let Some(before) = before.and_then(Published::present) {
            groups.extend(before.view.groups.iter().map(|(name, _)| name));
        }

        groups
            .into_iter()
            .filter_map(|group| service.for_group(group))
            .filter(|name| self.services.contains_key(name))
            .collect()
    }

    /// Publishes all views, after the whole registry was replaced.
    pub fn replace(&self, registry: &Registry) {
        let known: Vec<ServiceName> = registry
            .services()
            .map(|service| service.name().clone())
            .collect();
        let ended: Vec<ServiceName> = self
            .services
            .iter()
            .map(|entry| entry.key().clone())
            .filter(|name| registry.service(name).is_none())
            .collect();
        self.publish(registry, known.iter().chain(&ended));
    }

    fn put(&self, service: &ServiceName, view: ServiceView) {
        // Only this thread publishes, so what is read here is still the latest
        // when the entry is locked.
        let (latest, callers) = match self.services.get(service) {
            Some(watched) => (Some(watched.latest()), watched.listeners().len()),
            None => (None, 0),
        };
        let before = latest.as_ref().and_then(|published| published.present());

        // The event is logged before callers are woken, so it comes before their acks.
        debug!(
            %service,
            revision = view.revision.0,
            route_revision = view.route_revision.0,
            callers,
            "view published"
        );

        // Only callers need the difference from the view before.
        let base = if callers > 0 { before } else { None };
        let mut published = PublishedView::after(base, view, callers);
        published.share_encoder(before);
        self.set(service, Published::Present(Box::new(published)));
    }

    fn end(&self, service: &ServiceName, revision: u64) {
        if self.services.contains_key(service) {
            self.set(service, Published::Absent(revision));
        }
        self.forget(service);
    }

    fn set(&self, service: &ServiceName, published: Published) {
        let absent = || WatchedService::new(0);
        let exists = published.is_service();
        let entry = self.services.entry(service.clone()).or_insert_with(absent);
        // The view is replaced while the entry is locked, so that the entry is not removed in
        // between.
        let before = entry.replace(published);
        let watched = Arc::clone(&entry);
        drop(entry);

        self.wake(watched);
        if before.is_service() != exists {
            self.service_list
                .send_modify(|count| *count = count.wrapping_add(1));
        }

        // Freeing a large view takes time, so the old view is dropped after all locks are released.
        drop(before);
    }

    /// Queues the callers of a name to be woken, unless the name is in the queue already.
    fn wake(&self, watched: Arc<WatchedService>) {
        let has_started = watched.listeners().changed();
        if has_started {
            self.wake_queue().push_back(watched);
            self.wake_signal.notify_one();
        }
    }

    /// Removes a name without a service and without callers.
    fn forget(&self, service: &ServiceName) {
        self.services.remove_if(service, |_, watched| {
            watched.listeners().is_empty() && !watched.latest().is_service()
        });
    }
}

/// Continues after the tasks that are ready now. `yield_now` may continue before them. Then the
/// next batch would be woken too early, and the run queue would grow until it has the tasks of all
/// callers.
async fn requeue() {
    let mut has_waited = false;
    poll_fn(|context| {
        if mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

// === impl WatchedService ===

impl WatchedService {
    fn new(group_changes: u64) -> Arc<WatchedService> {
        Arc::new(WatchedService {
            latest: RwLock::new(Arc::new(Published::Absent(0))),
            listeners: Mutex::default(),
            group_changes: AtomicU64::new(group_changes),
            computed_changes: AtomicU64::new(0),
            computing: Mutex::default(),
        })
    }

    /// Whether the view of the group must be computed.
    fn is_stale(&self) -> bool {
        let computed = self.computed_changes.load(Ordering::Acquire);
        computed < self.group_changes.load(Ordering::Acquire)
    }

    fn latest(&self) -> Arc<Published> {
        let latest = self.latest.read();
        Arc::clone(&latest)
    }

    fn replace(&self, published: Published) -> Arc<Published> {
        let mut latest = self.latest.write();
        mem::replace(&mut *latest, Arc::new(published))
    }

    /// Replaces an older view of a group. Does nothing if a service has taken the name in the
    /// meantime.
    fn advance(&self, published: Published) {
        let mut latest = self.latest.write();
        if latest.revision() < published.revision() && !latest.is_service() {
            *latest = Arc::new(published);
        }
    }

    fn listeners(&self) -> MutexGuard<'_, Listeners> {
        self.listeners.lock()
    }
}

// === impl Subscription ===

impl Subscription {
    /// The latest view. The notifier is notified when it changes.
    pub fn latest(&self) -> Arc<Published> {
        // The listener is rearmed before the view is read. In the other order, a change between the
        // two steps would be neither read nor notified.
        self.listener.rearm();
        self.views.read(&self.listener.service, &self.watched)
    }

    /// Notifies the caller although nothing changed.
    pub fn notify(&self) {
        self.listener.notify();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watched.listeners().remove(self.position);
        self.views.forget(&self.listener.service);
    }
}
