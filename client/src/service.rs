//! Per-service routing state, shared by the service's balancers.
//!
//! A background worker owns the endpoint set, and publishes a new immutable picker whenever the
//! view, a connection or an ejection changes. Requests load the current picker without locking. The
//! worker waits for the previous picker to be released before acking a view, so that an ack means
//! new requests are following that view.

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
use trimtab_client_core::balance::pick_endpoint::{GroupChoice, pick};
use trimtab_client_core::balance::picker::Picker;
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::explain::Explanation;
use trimtab_client_core::load_report::AttemptKind;
use trimtab_client_core::sticky::Affinity;
use trimtab_client_core::watch::subscriptions::{Source, ViewState};

use crate::endpoint::context::{ConnectFailure, ConnectionContext, Protocol};
use crate::endpoint::subchannel::Subchannel;
use crate::endpoint::{Endpoint, InFlight};
use crate::error::error_chain;
use crate::metrics::ServiceMetrics;
use crate::registry::subscriptions::Subscription;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::throttle::throttle_delay;

/// Maximum requests that can wait for an endpoint, at a few kB each. Any more fail immediately.
const WAITING_REQUESTS_MAX: usize = 10_000;

/// How long a request without `wait_for_ready` waits for the registry's first view.
const FIRST_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to delay an ack while requests still hold the previous picker. The wait is bounded
/// because a thread could be suspended while holding the picker.
const PICKER_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// A handle to a service's endpoints and current picker.
#[derive(Debug)]
pub(crate) struct ServiceChannel {
    shared: Arc<Shared>,
    subscription: Arc<Subscription>,
    /// Canceled when the worker's task is dropped, for example along with its runtime.
    stopped: CancellationToken,
    _stop: DropGuard,
    /// Keeps the watch and the load reports running.
    _streams: Arc<DropGuard>,
}

/// State that the worker writes and requests read.
#[derive(Debug)]
struct Shared {
    service: Arc<str>,
    picker: ArcSwap<Picker<Arc<Endpoint>>>,
    /// Whether the picker's view came from the disk cache.
    uses_cached_view: AtomicBool,
    /// Incremented for each new picker, to wake requests that are waiting for an endpoint.
    version: watch::Sender<u64>,
    context: Arc<ConnectionContext>,
    metrics: ServiceMetrics,
    /// Limits how many requests can wait for an endpoint.
    waiting: Semaphore,
}

/// The task that builds pickers.
struct Worker {
    shared: Arc<Shared>,
    subscription: Arc<Subscription>,
    endpoint_set: EndpointSet<Subchannel>,
}

/// Why the worker woke up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Event {
    View,
    Connections,
    /// A timer fired, or an endpoint reached its failure limit.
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
    pub(crate) fn check_running(&self) -> Result<(), RequestError> {
        if self.stopped.is_cancelled() {
            return Err(RequestError::new(
                RequestErrorKind::RuntimeShutDown,
                "the client's Tokio runtime has shut down; build the client in a runtime that \
                 outlives it",
            ));
        }
        Ok(())
    }

    /// Returns the current view's revision, or 0 before the first view.
    pub(crate) fn revision(&self) -> u64 {
        self.shared.picker.load().revision()
    }

    /// Returns `true` if the current view came from the disk cache.
    pub(crate) fn uses_cached_view(&self) -> bool {
        self.shared.uses_cached_view.load(Ordering::Acquire)
    }

    /// Returns a snapshot showing which instances receive traffic, and why the others don't.
    pub(crate) fn explain(&self) -> Explanation {
        let picker = self.shared.picker.load_full();
        picker.explain(self.service(), Instant::now())
    }

    /// Waits until the first picker has been published.
    pub(crate) async fn wait_for_first_picker(&self) {
        let mut version = self.shared.version.subscribe();
        // This can't fail, because `self` keeps the sender alive.
        let _ = version.wait_for(|version| *version > 0).await;
    }

    /// Returns `true` if `endpoint`, which may come from an earlier view, is still in rotation.
    pub(crate) fn accepts_requests(&self, endpoint: &Endpoint) -> bool {
        let is_same = |other: &Arc<Endpoint>| Arc::ptr_eq(&other.connection, &endpoint.connection);
        self.shared.picker.load().can_pick(&endpoint.group, is_same)
    }

    /// Waits until `endpoint` is out of rotation.
    pub(crate) async fn wait_until_withdrawn(&self, endpoint: &Endpoint) {
        let mut version = self.shared.version.subscribe();
        // This can't fail, because `self` keeps the sender alive.
        let _ = version.wait_for(|_| !self.accepts_requests(endpoint)).await;
    }

    /// Counts this request in the load report if the weights would have sent it to an unreachable
    /// group. Call this once per request, before the first pick.
    pub(crate) fn count_if_unreachable(
        &self,
        request: Option<&request::Parts>,
        affinity: &Affinity,
    ) {
        let picker = self.shared.picker.load();
        picker.count_if_unreachable(request, affinity, Instant::now);
    }

    /// Returns the group that a rule currently routes `request` to, if any.
    pub(crate) fn rule_group(&self, request: Option<&request::Parts>) -> Option<Arc<str>> {
        self.shared.picker.load().rule_group(request?)
    }

    /// Picks an endpoint for an attempt. `choice` and `tried` carry state from earlier attempts.
    ///
    /// Waiting follows gRPC's semantics. With `wait_for_ready`, this waits until `deadline`.
    /// Without it, this only waits for the first view, a pending connection or a free stream.
    ///
    /// # Errors
    ///
    /// Returns [`RequestErrorKind::NoInstance`] if no endpoint became available or too many
    /// requests are waiting.
    pub(crate) async fn pick(
        &self,
        mut choice: Option<GroupChoice>,
        tried: &[Arc<Endpoint>],
        request: Option<&request::Parts>,
        affinity: &Affinity,
        wait_for_ready: bool,
        deadline: Option<tokio::time::Instant>,
    ) -> Result<InFlight, RequestError> {
        self.check_running()?;
        if let Some(in_flight) = self.shared.try_pick(&mut choice, tried, request, affinity) {
            return Ok(in_flight);
        }

        let attempt = if tried.is_empty() {
            AttemptKind::First
        } else {
            AttemptKind::Retry
        };
        let waiting = self
            .subscription
            .loads()
            .wait(attempt, self.rule_group(request));
        let Ok(_permit) = self.shared.waiting.try_acquire() else {
            return Err(self.shared.no_instance_error(request, None));
        };

        let mut version = self.shared.version.subscribe();
        let wait_for_endpoint = async {
            // Join before picking, so that we can't miss a stream being freed between a failed
            // pick and the wait.
            let ticket = self.shared.context.stream_queue.join();
            loop {
                version.borrow_and_update();
                let can_wait = wait_for_ready || self.shared.should_wait(request);
                let try_pick = || self.shared.try_pick(&mut choice, tried, request, affinity);
                if let Some(in_flight) = ticket.take_turn(try_pick) {
                    return Some(in_flight);
                }
                if !can_wait {
                    return None;
                }
                tokio::select! {
                    Ok(()) = version.changed() => {}
                    () = ticket.offered() => {}
                    () = self.stopped.cancelled() => return None,
                }
            }
        };

        let picked = match self.wait_deadline(wait_for_ready, deadline) {
            Some(deadline) => timeout_at(deadline, wait_for_endpoint)
                .await
                .unwrap_or_default(),
            None => wait_for_endpoint.await,
        };

        self.check_running()?;
        let in_flight = picked.ok_or_else(|| self.no_endpoint_error(request))?;
        waiting.disarm();
        Ok(in_flight)
    }

    /// Returns when to stop waiting for an endpoint.
    ///
    /// Without `wait_for_ready`, the wait for the first view is capped at [`FIRST_VIEW_TIMEOUT`].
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

    /// Builds the most informative error for a request that found no endpoint.
    fn no_endpoint_error(&self, request: Option<&request::Parts>) -> RequestError {
        let missing_view = match *self.subscription.view_state().borrow() {
            ViewState::Unknown => {
                Some("the registry has not responded yet; check TRIMTAB_ENDPOINTS")
            }
            ViewState::Absent { .. } => {
                Some("the service is not registered, or has never had a ready instance")
            }
            ViewState::Present { .. } => None,
        };
        let error = self.shared.no_instance_error(request, missing_view);

        // If a TLS failure blocked the first view, report that as the root cause.
        if missing_view.is_some()
            && self.revision() == 0
            && let Some(auth_error) = self.subscription.auth_error()
        {
            return RequestError::new(RequestErrorKind::Unauthenticated, auth_error);
        }
        error
    }

    /// Like [`ServiceChannel::pick`], but never waits. On failure, returns the `choice` to pass
    /// next time.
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
    /// Picks an endpoint without waiting.
    ///
    /// This holds a reference to the picker until the request is counted as in flight. The worker
    /// waits for that reference, so it doesn't ack a new view while this request is still being
    /// routed with the old view.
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
                Protocol::Http2(_) => match endpoint.connection.acquire_stream() {
                    Some(stream) => Some(stream),
                    None => {
                        // Another request took the last stream, so pick again. Stay in the same
                        // group to avoid skewing the weights.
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

    /// Counts a request that found no endpoint. `cause` overrides the last connection error.
    fn no_instance_error(
        &self,
        request: Option<&request::Parts>,
        cause: Option<&str>,
    ) -> RequestError {
        self.metrics.no_instance.increment(1);

        let picker = self.picker.load();
        let (picker, rule) = picker.for_request(request);
        let rule = rule.map_or_else(String::new, |rule| format!(" for the rule `{rule}`"));

        let last_error = cause.map(str::to_owned).or_else(|| {
            let failure = self.context.last_error.lock();
            let ConnectFailure { address, error } = failure.as_ref()?;
            Some(format!("{address}: {}", error_chain(error)))
        });
        let reason = no_instance_reason(picker.endpoints(), last_error);

        let message = format!("no instance of {}{rule} {reason}", self.service);
        RequestError::new(RequestErrorKind::NoInstance, message)
    }
}

/// Completes the sentence "no instance of SERVICE".
fn no_instance_reason(endpoints: &[Arc<Endpoint>], last_error: Option<String>) -> String {
    let known = endpoints.len();
    let stats = endpoints.iter().map(|endpoint| endpoint.stats());
    let full = stats
        .filter(|stats| stats.is_connected() && !stats.is_available())
        .count();
    if full > 0 {
        return format!(
            "has a free stream: {known} known, {full} connected with all streams in use"
        );
    }

    if known > 0 && endpoints.iter().all(|endpoint| endpoint.is_starting()) {
        return format!("is ready: {known} known; run `trimtab status SERVICE` to see why");
    }

    let last_error = last_error.map_or_else(String::new, |error| format!("; last error: {error}"));
    format!("can be reached: {known} known, none connected{last_error}")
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
                    let state = view_state.borrow_and_update().clone();
                    self.apply(state).await;
                }
                Event::Connections => {
                    self.tick();
                    self.swap_picker();
                }
                Event::Check => self.refresh(),
            }

            // Throttle to limit this task's CPU use. View updates are already throttled by the
            // watch stream.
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

    /// Switches to a new view, then marks it as applied so that it can be acked.
    async fn apply(&mut self, view_state: ViewState) {
        let Some(view) = view_state.view() else {
            return;
        };

        let context = &self.shared.context;
        let open = |address: &Arc<str>, tls_identity: Option<&Arc<str>>| {
            Subchannel::open(address, tls_identity, Arc::clone(context))
        };
        let source = view_state.source();
        let cluster = match source {
            Source::Registry { cluster } => Some(cluster),
            Source::Disk { .. } | Source::Static => None,
        };
        self.endpoint_set
            .apply_view(view, cluster, Instant::now(), open);
        self.shared
            .uses_cached_view
            .store(matches!(source, Source::Disk { .. }), Ordering::Release);

        // An ack promises that no new request will use the old picker. Before acking, wait for
        // requests to drop their references to that picker.
        let old_picker = self.swap_picker();
        let since = Instant::now();
        while Arc::strong_count(&old_picker) > 1 && since.elapsed() < PICKER_RELEASE_TIMEOUT {
            sleep(Duration::from_millis(1)).await;
        }
        self.subscription
            .mark_view_applied(view_state.revision(), source);
    }

    /// Runs periodic maintenance and rebuilds the picker if anything changed.
    fn refresh(&mut self) {
        if self.tick() {
            self.swap_picker();
        }
    }

    /// Ticks the endpoint set, returning `true` if the picker needs rebuilding.
    fn tick(&mut self) -> bool {
        let context = &self.shared.context;
        let open = |address: &Arc<str>, tls_identity: Option<&Arc<str>>| {
            Subchannel::open(address, tls_identity, Arc::clone(context))
        };
        self.endpoint_set
            .tick(Instant::now(), open, &mut rand::rng())
    }

    /// Publishes a new picker, wakes waiting requests and returns the previous picker.
    fn swap_picker(&mut self) -> Arc<Picker<Arc<Endpoint>>> {
        let picker = self.endpoint_set.picker(Instant::now(), &mut rand::rng());
        let old_picker = self.shared.picker.swap(Arc::new(picker));
        self.shared.version.send_modify(|version| *version += 1);
        old_picker
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker")
            .field("service", &self.shared.service)
            .finish_non_exhaustive()
    }
}
