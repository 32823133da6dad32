//! One service, shared by its callers: its endpoints and the current picker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use http::request;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, sleep_until, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use trimtab_client_core::balance::endpoint::Connection;
use trimtab_client_core::balance::endpoint_set::EndpointSet;
use trimtab_client_core::balance::endpoint_stats::EndpointStats;
use trimtab_client_core::balance::pick_endpoint::{GroupChoice, pick};
use trimtab_client_core::balance::picker::Picker;
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::sticky::Affinity;
use trimtab_client_core::watch::subscriptions::{Source, ViewState};

use crate::endpoint::context::{ConnectionContext, Protocol};
use crate::endpoint::subchannel::Subchannel;
use crate::endpoint::{Endpoint, InFlight};
use crate::error::Error;
use crate::metrics::ServiceMetrics;
use crate::registry::subscriptions::Subscription;
use crate::throttle::throttle_delay;

/// The maximum number of calls that wait for an endpoint. Further calls fail at once. Each waiting
/// call needs a few kB.
const WAITING_REQUESTS_MAX: usize = 10_000;

/// Calls without `wait_for_ready` fail if the registry has sent no view in this time.
const FIRST_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// An ack is sent when no call uses the former picker. A suspended thread can delay the ack by at
/// most this time.
const PICKER_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// The endpoints of one service and the current picker, shared by its balancers.
#[derive(Debug)]
pub(crate) struct ServiceChannel {
    shared: Arc<Shared>,
    subscription: Arc<Subscription>,
    /// Cancelled when the worker's task is dropped, for example along with its runtime.
    stopped: CancellationToken,
    _stop: DropGuard,
    /// Keeps the watch and the load reports running.
    _streams: Arc<DropGuard>,
}

/// State that calls read and the worker writes.
#[derive(Debug)]
struct Shared {
    service: Arc<str>,
    picker: ArcSwap<Picker<Arc<Endpoint>>>,
    /// Whether the picker uses a view from the cache on disk.
    uses_cached_view: AtomicBool,
    /// The number of pickers so far. Calls that wait for an endpoint watch it.
    version: watch::Sender<u64>,
    context: Arc<ConnectionContext>,
    metrics: ServiceMetrics,
    /// Limits the number of calls that wait for an endpoint.
    waiting: Semaphore,
}

/// The task that builds pickers.
struct Worker {
    shared: Arc<Shared>,
    subscription: Arc<Subscription>,
    endpoint_set: EndpointSet<Subchannel>,
}

/// What makes the worker run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Event {
    View,
    Connections,
    /// Time has passed, or calls have failed.
    Check,
}

// === impl ServiceChannel ===

impl ServiceChannel {
    pub(crate) fn start(
        subscription: Subscription,
        context: ConnectionContext,
        caller: Arc<CallerInfo>,
        streams: Arc<DropGuard>,
    ) -> Self {
        let shared = Arc::new(Shared {
            service: Arc::clone(subscription.service()),
            picker: ArcSwap::default(),
            uses_cached_view: AtomicBool::new(false),
            version: watch::Sender::new(0),
            context: Arc::new(context),
            metrics: ServiceMetrics::new(subscription.service()),
            waiting: Semaphore::new(WAITING_REQUESTS_MAX),
        });

        let subscription = Arc::new(subscription);
        let stop = CancellationToken::new();
        let worker = Worker {
            shared: Arc::clone(&shared),
            endpoint_set: EndpointSet::new(
                caller,
                Arc::clone(subscription.loads()),
                Instant::now(),
            ),
            subscription: Arc::clone(&subscription),
        };
        shared
            .context
            .runtime
            .spawn(worker.run(stop.clone(), stop.clone().drop_guard()));

        Self {
            shared,
            subscription,
            stopped: stop.clone(),
            _stop: stop.drop_guard(),
            _streams: streams,
        }
    }

    pub(crate) fn service(&self) -> &Arc<str> {
        &self.shared.service
    }

    pub(crate) fn subscription(&self) -> &Subscription {
        &self.subscription
    }

    pub(crate) fn metrics(&self) -> &ServiceMetrics {
        &self.shared.metrics
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.shared.context.runtime
    }

    /// Fails if the client's runtime has shut down, since the route would never be updated again.
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        if self.stopped.is_cancelled() {
            return Err(Error::RuntimeShutDown);
        }
        Ok(())
    }

    /// The revision of the view in use; 0 before the first view.
    pub(crate) fn revision(&self) -> u64 {
        self.shared.picker.load().revision()
    }

    /// Whether the view in use came from the cache on disk.
    pub(crate) fn uses_cached_view(&self) -> bool {
        self.shared.uses_cached_view.load(Ordering::Acquire)
    }

    /// Which instances take calls, and why the others do not.
    pub(crate) fn explain(&self) -> Explanation {
        let picker = self.shared.picker.load_full();
        picker.explain(self.service(), Instant::now())
    }

    /// Waits until calls use the first view.
    pub(crate) async fn first_picker(&self) {
        let mut version = self.shared.version.subscribe();
        // Fails only when the sender is dropped, but `self` owns it.
        let _ = version.wait_for(|version| *version > 0).await;
    }

    /// Whether new calls can go to this endpoint. It may come from an earlier view.
    pub(crate) fn accepts_requests(&self, endpoint: &Endpoint) -> bool {
        let is_same = |other: &Arc<Endpoint>| Arc::ptr_eq(&other.connection, &endpoint.connection);
        self.shared.picker.load().can_pick(&endpoint.group, is_same)
    }

    /// Waits until no new calls can go to this endpoint.
    pub(crate) async fn wait_until_withdrawn(&self, endpoint: &Endpoint) {
        let mut version = self.shared.version.subscribe();
        // Fails only when the sender is dropped, but `self` owns it.
        let _ = version.wait_for(|_| !self.accepts_requests(endpoint)).await;
    }

    /// Counts a call whose group cannot be reached. Call it once for each call, before its first
    /// pick.
    pub(crate) fn count_if_unreachable(
        &self,
        request: Option<&request::Parts>,
        affinity: &Affinity,
    ) {
        let picker = self.shared.picker.load();
        picker.count_if_unreachable(request, affinity, Instant::now);
    }

    /// The group to which a rule sends this call now.
    pub(crate) fn rule_group(&self, request: Option<&request::Parts>) -> Option<Arc<str>> {
        self.shared.picker.load().rule_group(request?)
    }

    /// Picks an endpoint for one attempt of a call. `choice` and `tried` come from its earlier
    /// attempts.
    ///
    /// If no endpoint is available, it waits as gRPC does. With `wait_for_ready`, it waits until
    /// `deadline`. Without it, it waits only for the first view, and while an endpoint is being
    /// connected or has no free stream.
    ///
    /// # Errors
    /// [`Error::NoInstance`]: no endpoint was available, or too many calls wait.
    pub(crate) async fn pick(
        &self,
        mut choice: Option<GroupChoice>,
        tried: &[Arc<Endpoint>],
        request: Option<&request::Parts>,
        affinity: &Affinity,
        wait_for_ready: bool,
        deadline: Option<tokio::time::Instant>,
    ) -> Result<InFlight, Error> {
        self.check_running()?;
        if let Some(in_flight) = self.shared.try_pick(&mut choice, tried, request, affinity) {
            return Ok(in_flight);
        }

        let is_first_attempt = tried.is_empty();
        let waiting = self
            .subscription
            .loads()
            .wait(is_first_attempt, self.rule_group(request));
        let Ok(_permit) = self.shared.waiting.try_acquire() else {
            return Err(self.shared.no_instance(request));
        };

        let mut version = self.shared.version.subscribe();
        let picked = async {
            loop {
                version.borrow_and_update();
                // This future is created before the pick, so that it notices a stream that is
                // freed between a failed pick and the wait.
                let stream_freed = self.shared.context.stream_freed.notified();
                let can_wait = wait_for_ready || self.shared.should_wait(request);
                if let Some(in_flight) = self.shared.try_pick(&mut choice, tried, request, affinity)
                {
                    return Some(in_flight);
                }
                if !can_wait {
                    return None;
                }
                tokio::select! {
                    Ok(()) = version.changed() => {}
                    () = stream_freed => {}
                    () = self.stopped.cancelled() => return None,
                }
            }
        };

        let picked = match self.wait_deadline(wait_for_ready, deadline) {
            Some(deadline) => timeout_at(deadline, picked).await.unwrap_or_default(),
            None => picked.await,
        };

        self.check_running()?;
        let in_flight = picked.ok_or_else(|| self.no_endpoint_error(request))?;
        waiting.found();
        Ok(in_flight)
    }

    /// Until when a call waits for an endpoint. Without `wait_for_ready`, it waits at most
    /// [`FIRST_VIEW_TIMEOUT`] for the first view, even if its own `deadline` is later.
    fn wait_deadline(
        &self,
        wait_for_ready: bool,
        deadline: Option<tokio::time::Instant>,
    ) -> Option<tokio::time::Instant> {
        if wait_for_ready || self.revision() > 0 {
            return deadline;
        }

        let first_view_by = tokio::time::Instant::now() + FIRST_VIEW_TIMEOUT;
        Some(deadline.map_or(first_view_by, |deadline| deadline.min(first_view_by)))
    }

    /// The error of a call that found no endpoint.
    fn no_endpoint_error(&self, request: Option<&request::Parts>) -> Error {
        let mut error = self.shared.no_instance(request);

        let reason = match *self.subscription.view_state().borrow() {
            ViewState::Unknown => "the registry has not answered yet; check TRIMTAB_ENDPOINTS",
            ViewState::Absent { .. } => {
                "no service of this name is registered, or it has never had a ready instance"
            }
            _ => return error,
        };
        // If TLS has prevented the first view, that error explains more than a missing instance.
        if self.revision() == 0
            && let Some(untrusted) = self.subscription.untrusted()
        {
            return untrusted;
        }

        if let Error::NoInstance { last_error, .. } = &mut error {
            *last_error = Some(reason.to_owned());
        }
        error
    }

    /// Like [`ServiceChannel::pick`], without waiting. Returns the choice for the next try if no
    /// endpoint is available.
    pub(crate) fn pick_now(
        &self,
        mut choice: Option<GroupChoice>,
        tried: &[Arc<Endpoint>],
        request: Option<&request::Parts>,
        affinity: &Affinity,
    ) -> Result<InFlight, Option<GroupChoice>> {
        let picked = self.shared.try_pick(&mut choice, tried, request, affinity);
        picked.ok_or(choice)
    }
}

// === impl Shared ===

impl Shared {
    /// Picks once, without waiting. It holds the picker until the call has started. So the ack is
    /// sent after the last call that uses the former picker.
    fn try_pick(
        &self,
        choice: &mut Option<GroupChoice>,
        tried: &[Arc<Endpoint>],
        request: Option<&request::Parts>,
        affinity: &Affinity,
    ) -> Option<InFlight> {
        let picker = self.picker.load();
        let (picker, _) = picker.for_request(request);
        loop {
            let now = Instant::now();
            let rng = &mut rand::rng();
            let (endpoint, pick_context) = pick(picker, choice, tried, affinity, now, rng)?;

            let stream = match self.context.protocol {
                Protocol::Tcp | Protocol::Http1 { .. } => None,
                Protocol::Http2 { .. } => match endpoint.connection.acquire_stream() {
                    Some(stream) => Some(stream),
                    None => {
                        // Another call took the last stream, so the next pick skips this
                        // endpoint. The call keeps its group, or the weights would be skewed.
                        let group = || GroupChoice::Turn(Arc::clone(&endpoint.group));
                        choice.get_or_insert_with(group);
                        continue;
                    }
                },
            };

            return Some(InFlight::start(
                Arc::clone(endpoint),
                request,
                pick_context,
                stream,
            ));
        }
    }

    fn should_wait(&self, request: Option<&request::Parts>) -> bool {
        let picker = self.picker.load();
        let (picker, _) = picker.for_request(request);
        picker.should_wait()
    }

    fn no_instance(&self, request: Option<&request::Parts>) -> Error {
        self.metrics.no_instance.increment(1);
        let last_error = self.context.last_error.lock();
        let picker = self.picker.load();
        let (picker, rule) = picker.for_request(request);

        let endpoints = picker.endpoints();
        let stats = endpoints.iter().map(|endpoint| endpoint.stats());
        let is_full = |stats: &&Arc<EndpointStats>| stats.is_connected() && !stats.is_available();
        Error::NoInstance {
            service: self.service.to_string(),
            known: endpoints.len(),
            not_ready: endpoints
                .iter()
                .filter(|endpoint| endpoint.is_starting())
                .count(),
            without_free_stream: stats.filter(is_full).count(),
            last_error: last_error
                .as_ref()
                .map(|(address, error)| format!("{address}: {error}")),
            rule: rule.map(str::to_owned),
        }
    }
}

// === impl Worker ===

impl Worker {
    async fn run(mut self, stop: CancellationToken, _running: DropGuard) {
        let mut view_state = self.subscription.view_state();
        view_state.mark_changed();

        loop {
            let context = &self.shared.context;
            let due = self.endpoint_set.next_tick();
            let event = tokio::select! {
                () = stop.cancelled() => break,
                result = view_state.changed() => match result {
                    Ok(()) => Event::View,
                    Err(_) => break,
                },
                () = context.changed.notified() => Event::Connections,
                () = context.outlier_check.notified() => Event::Check,
                () = sleep_until(due.into()) => Event::Check,
            };

            let started = Instant::now();
            match event {
                Event::View => {
                    let newest = view_state.borrow_and_update().clone();
                    self.apply(newest).await;
                }
                Event::Connections => {
                    self.tick();
                    self.swap_picker();
                }
                Event::Check => self.refresh(),
            }

            // The pause limits the CPU time of this task. Views need none, because the watch stream
            // pauses between them already.
            if event != Event::View
                && let Some(delay) = throttle_delay(started)
            {
                sleep(delay).await;
            }
        }

        for endpoint in self.endpoint_set.endpoints() {
            endpoint.connection.close();
        }
    }

    /// Uses a new view. Then reports that it is in use, so that the ack is sent.
    async fn apply(&mut self, newest: ViewState) {
        let Some(view) = newest.view() else {
            return;
        };

        let context = &self.shared.context;
        let open = |address: &Arc<str>, tls_identity: Option<&Arc<str>>| {
            Subchannel::open(address, tls_identity, Arc::clone(context))
        };
        let source = newest.source();
        let cluster = match source {
            Source::Registry { cluster } => Some(cluster),
            Source::Disk { .. } | Source::Static => None,
        };
        self.endpoint_set
            .apply_view(view, cluster, Instant::now(), open);
        self.shared
            .uses_cached_view
            .store(matches!(source, Source::Disk { .. }), Ordering::Release);

        // The ack promises that no call starts with the former picker, so it waits for its users.
        let replaced = self.swap_picker();
        let since = Instant::now();
        while Arc::strong_count(&replaced) > 1 && since.elapsed() < PICKER_RELEASE_TIMEOUT {
            sleep(Duration::from_millis(1)).await;
        }
        self.subscription.view_applied(newest.revision(), source);
    }

    /// Rebuilds the picker if time or failed calls have changed something.
    fn refresh(&mut self) {
        if self.tick() {
            self.swap_picker();
        }
    }

    /// Runs the checks of the endpoint set. Returns whether the picker must be rebuilt.
    fn tick(&mut self) -> bool {
        let context = &self.shared.context;
        let open = |address: &Arc<str>, tls_identity: Option<&Arc<str>>| {
            Subchannel::open(address, tls_identity, Arc::clone(context))
        };
        self.endpoint_set
            .tick(Instant::now(), open, &mut rand::rng())
    }

    /// Builds a new picker, and wakes the calls that wait for an endpoint. Returns the former one.
    fn swap_picker(&mut self) -> Arc<Picker<Arc<Endpoint>>> {
        let picker = self.endpoint_set.picker(Instant::now(), &mut rand::rng());
        let replaced = self.shared.picker.swap(Arc::new(picker));
        self.shared.version.send_modify(|version| *version += 1);
        replaced
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker")
            .field("service", &self.shared.service)
            .finish_non_exhaustive()
    }
}
