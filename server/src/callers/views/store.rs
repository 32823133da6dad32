//! Stores each service's latest view and manages subscriptions to it.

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

/// How often to refresh stale group views that no caller has read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The latest view of every service. A single thread publishes views, while any thread can read
/// them concurrently.
#[derive(Debug)]
pub struct Views {
    services: DashMap<ServiceName, Arc<WatchedService>>,
    revision: AtomicU64,
    /// Services with callers still to be woken. Each appears at most once.
    wake_queue: Mutex<VecDeque<Arc<WatchedService>>>,
    wake_signal: Notify,
    /// Notified when a service is added or removed, or its allowed namespaces change.
    service_list: watch::Sender<u64>,
    /// Each service's allowed namespaces, omitting services with none.
    namespaces: DashMap<ServiceName, Vec<SourceNamespace>>,
}

/// The latest view and the subscribers for a service or a watched `GROUP.SERVICE` name.
#[derive(Debug)]
struct WatchedService {
    latest: RwLock<Arc<Published>>,
    listeners: Mutex<Listeners>,
    /// For a group view, how many times the parent service has changed.
    group_changes: AtomicU64,
    /// The value of `group_changes` when `latest` was computed. If `group_changes` is higher,
    /// `latest` is outdated.
    computed_changes: AtomicU64,
    /// Held while computing a group view.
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

    /// Wakes the callers of changed services. Callers are woken in batches, so that other requests
    /// don't queue behind thousands of updates.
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

    /// Periodically recomputes stale group views. Otherwise, each group whose callers had stopped
    /// reading would keep an old view in memory.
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

    /// Wakes the next batch of callers. Returns `false` if none were pending.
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

    /// Returns the last log index reflected in the views.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Returns the latest view for a service or `GROUP.SERVICE` name.
    pub fn latest(&self, service: &ServiceName) -> Arc<Published> {
        let watched = self.services.get(service);
        match watched.map(|watched| Arc::clone(&watched)) {
            Some(watched) => self.read(service, &watched),
            None => {
                let revision = self.revision();
                let group = self.resolve_group(service);
                group.unwrap_or_else(|| Arc::new(Published::Absent(revision)))
            }
        }
    }

    /// Returns a watched name's latest view, recomputing it first if it's a stale group view.
    ///
    /// Group views are computed on read to keep the work off the Raft thread, since a service can
    /// have a hundred groups.
    fn read(&self, name: &ServiceName, watched: &WatchedService) -> Arc<Published> {
        if watched.is_stale() {
            let _computing = watched.computing.lock();
            let changes = watched.group_changes.load(Ordering::Acquire);
            let before = watched.latest();
            // Recheck under the lock: another reader may have refreshed the view, or a real service
            // may have taken this name.
            if watched.is_stale() && !before.is_service() {
                let callers = watched.listeners().len();
                watched.advance(self.group_or_absent(name, before.present(), callers));
            }
            watched.computed_changes.store(changes, Ordering::Release);
        }
        watched.latest()
    }

    /// Builds a group's next view, with step history from `before`. Returns `Absent` if the group
    /// doesn't exist.
    fn group_or_absent(
        &self,
        name: &ServiceName,
        before: Option<&PublishedView>,
        callers: usize,
    ) -> Published {
        let revision = self.revision();
        match self
            .resolve_group(name)
            .as_ref()
            .and_then(|published| published.present())
        {
            Some(group) => {
                let mut view = PublishedView::new(before, group.view.clone(), callers);
                view.share_encoder(Some(group));
                Published::Present(Box::new(view))
            }
            None => Published::Absent(revision),
        }
    }

    /// Resolves a `GROUP.SERVICE` name to that group's view.
    fn resolve_group(&self, name: &ServiceName) -> Option<Arc<Published>> {
        let (group, service) = name.split_group()?;
        let latest = self.services.get(&service)?.latest();
        if !latest.is_service() {
            return None;
        }
        latest.present()?.group_view(&group)
    }

    /// Returns a receiver that's notified when a service is added or removed, or its allowed
    /// namespaces change.
    pub fn service_list(&self) -> watch::Receiver<u64> {
        self.service_list.subscribe()
    }

    /// Subscribes to a service, which needn't exist yet.
    ///
    /// `notifier` fires immediately and after each change. Views aren't queued, so a slow caller
    /// skips to the latest one.
    pub fn subscribe(
        self: &Arc<Views>,
        service: &ServiceName,
        notifier: &Arc<Notifier>,
    ) -> Subscription {
        let listener = Arc::new(Listener::new(service, notifier));

        // Add the listener under the entry lock, so that `remove_if_unused` can't remove the
        // entry first.
        let entry = self
            .services
            .entry(service.clone())
            .or_insert_with(WatchedService::stale);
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

    /// Publishes new views for the `changed` services and invalidates their watched group views.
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
                Some(view) => self.publish_view(service, view),
                None => {
                    self.publish_absent(service, revision);
                    // The name may still resolve to a group as `GROUP.SERVICE`.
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

    /// Returns whether `service` exists and `namespace` may not register instances of it.
    pub fn excludes(&self, service: &ServiceName, namespace: &SourceNamespace) -> bool {
        // Check this first, because a new service's namespaces are published before its view.
        let exists = self
            .services
            .get(service)
            .is_some_and(|watched| watched.latest().is_service());
        let is_allowed = self
            .namespaces
            .get(service)
            .is_some_and(|allowed| allowed.contains(namespace));
        exists && !is_allowed
    }

    /// Publishes every service's allowed namespaces. These can change without any view changing, so
    /// [`Views::publish`] alone would miss them.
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

    /// Returns a service's watched `GROUP.SERVICE` names, including groups that were just removed.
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

    /// Republishes every view after the whole registry has been replaced.
    pub fn replace(&self, registry: &Registry) {
        let registered: Vec<ServiceName> = registry
            .services()
            .map(|service| service.name().clone())
            .collect();
        let removed: Vec<ServiceName> = self
            .services
            .iter()
            .map(|entry| entry.key().clone())
            .filter(|name| registry.service(name).is_none())
            .collect();
        self.publish(registry, registered.iter().chain(&removed));
    }

    fn publish_view(&self, service: &ServiceName, view: ServiceView) {
        // Only this thread publishes, so the view can't change before the entry is locked.
        let (latest, callers) = match self.services.get(service) {
            Some(watched) => (Some(watched.latest()), watched.listeners().len()),
            None => (None, 0),
        };
        let before = latest.as_ref().and_then(|published| published.present());

        // Log before waking callers, so that this log line appears before the lines for their acks.
        debug!(
            %service,
            revision = view.revision.0,
            route_revision = view.route_revision.0,
            callers,
            "view published"
        );

        // Skip computing the delta if there are no subscribers.
        let base = if callers > 0 { before } else { None };
        let mut published = PublishedView::new(base, view, callers);
        published.share_encoder(before);
        self.set_latest(service, Published::Present(Box::new(published)));
    }

    fn publish_absent(&self, service: &ServiceName, revision: u64) {
        if self.services.contains_key(service) {
            self.set_latest(service, Published::Absent(revision));
        }
        self.remove_if_unused(service);
    }

    fn set_latest(&self, service: &ServiceName, published: Published) {
        let exists = published.is_service();
        let entry = self
            .services
            .entry(service.clone())
            .or_insert_with(WatchedService::absent);
        // Replace the view while holding the entry lock, so that the entry can't be removed
        // concurrently.
        let before = entry.replace(published);
        let watched = Arc::clone(&entry);
        drop(entry);

        self.wake(watched);
        if before.is_service() != exists {
            self.service_list
                .send_modify(|count| *count = count.wrapping_add(1));
        }

        // Freeing a large view is slow, so drop the old one after releasing all locks.
        drop(before);
    }

    /// Adds `watched` to the queue of services whose callers need waking, unless it's already
    /// there.
    fn wake(&self, watched: Arc<WatchedService>) {
        let has_started = watched.listeners().record_change();
        if has_started {
            self.wake_queue().push_back(watched);
            self.wake_signal.notify_one();
        }
    }

    /// Removes an entry if it has no subscribers and isn't an existing service.
    fn remove_if_unused(&self, service: &ServiceName) {
        self.services.remove_if(service, |_, watched| {
            watched.listeners().is_empty() && !watched.latest().is_service()
        });
    }
}

/// Yields to the back of the run queue.
///
/// `yield_now` may resume ahead of other ready tasks. That would wake the next batch too early,
/// eventually filling the run queue with every caller's task.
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
    /// Creates the entry for an unknown name, which may refer to a group. The entry starts out
    /// stale, so that the first read computes the group's view.
    fn stale() -> Arc<WatchedService> {
        let watched = WatchedService::absent();
        watched.group_changes.fetch_add(1, Ordering::Release);
        watched
    }

    fn absent() -> Arc<WatchedService> {
        Arc::new(WatchedService {
            latest: RwLock::new(Arc::new(Published::Absent(0))),
            listeners: Mutex::default(),
            group_changes: AtomicU64::new(0),
            computed_changes: AtomicU64::new(0),
            computing: Mutex::default(),
        })
    }

    /// Returns whether the group view needs to be recomputed.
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

    /// Installs a newer group view, unless a real service named `GROUP.SERVICE` has been created in
    /// the meantime.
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
    /// Returns the latest view and rearms the notification for the next change.
    pub fn latest(&self) -> Arc<Published> {
        // Rearm before reading, or a change between the two steps would be missed.
        self.listener.rearm();
        self.views.read(&self.listener.service, &self.watched)
    }

    /// Forces a notification, even if nothing has changed.
    pub fn notify(&self) {
        self.listener.notify();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watched.listeners().remove(self.position);
        self.views.remove_if_unused(&self.listener.service);
    }
}
