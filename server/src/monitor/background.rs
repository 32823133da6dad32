//! Background tasks that maintain the cached status, alarm start times and an hour of load history.
//!
//! The console and the metrics endpoint share this state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;
use tracing::warn;
use trimtab_load::findings::{Evidence, FiringAlarm};
use trimtab_load::history::History;
use trimtab_load::recent_history::LongWindows;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::screens::v1alpha1::{LoadHistory, TimelineKind};
use trimtab_proto::v1::{Alarm, AlarmKind, DescribeResponse, Severity};
use trimtab_registry::name::ServiceName;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;
use trimtab_tls::credentials;

use crate::monitor::Monitor;
use crate::monitor::alarm_tracker::{AlarmChange, AlarmTracker, Change};
use crate::monitor::alarms::{certificates, requests};
use crate::monitor::cluster_status::local_status;
use crate::monitor::overview::RegistryStatus;
use crate::wall_clock;

/// Refresh rate when nobody is viewing the status.
const IDLE_REFRESH_RATE: RefreshRate = RefreshRate {
    minimum: Duration::from_secs(5),
    per_service: Duration::from_millis(2),
};

/// Refresh rate while the status is being viewed.
const ACTIVE_REFRESH_RATE: RefreshRate = RefreshRate {
    minimum: Duration::from_millis(150),
    per_service: Duration::from_micros(400),
};

/// How often certificate alarms are logged.
const LOG_ALARMS_INTERVAL: Duration = Duration::from_secs(3_600);

/// Per-replica timeout for load polls, set to half of the history's shortest period.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between status refreshes. It scales with the number of services, so that refreshes
/// don't starve writes.
#[derive(Clone, Copy, Default)]
struct RefreshRate {
    minimum: Duration,
    per_service: Duration,
}

impl RefreshRate {
    fn interval(self, services: usize) -> Duration {
        self.minimum.max(self.per_service * services as u32)
    }
}

#[derive(Debug, Default)]
pub(super) struct MonitorState {
    status: ArcSwapOption<RegistryStatus>,
    /// Held during a refresh, so that concurrent requests share its result.
    refresh_lock: tokio::sync::Mutex<()>,
    alarms: Mutex<AlarmTracker>,
    /// Subscribers to alarm transitions. Always lock `alarms` before this mutex, so that a new
    /// subscriber can't miss a transition.
    subscribers: Mutex<Vec<mpsc::UnboundedSender<AlarmChange>>>,
    load: Mutex<History>,
}

/// A service's load over windows longer than 10 seconds, and the error rate and latency alarms
/// currently firing for the service.
#[derive(Debug, Default)]
pub(crate) struct EarlierRequests {
    /// Load over the longer windows.
    pub(super) long: LongWindows,
    pub(super) firing: Vec<FiringAlarm>,
}

impl EarlierRequests {
    /// Combines this history with the `recent` load into [`Evidence`].
    pub(crate) fn evidence<'a>(
        &'a self,
        view: &'a ServiceView,
        recent: &'a ServiceLoad,
        is_settled: bool,
    ) -> Evidence<'a> {
        Evidence {
            view,
            recent,
            long: &self.long,
            is_settled,
            firing: &self.firing,
        }
    }
}

impl Monitor {
    /// Refreshes the cached status until canceled.
    pub(crate) async fn monitor_services(self: Arc<Self>) {
        self.cluster
            .raft
            .wait_for_health(|health| health.has_caught_up)
            .await;

        self.timeline.start();
        loop {
            // An error means that the replica is stopping.
            let Ok(status) = self.cached_status(IDLE_REFRESH_RATE).await else {
                return;
            };
            let next = next_refresh_at(&status, IDLE_REFRESH_RATE);
            let mut next_check = status.started_at + IDLE_REFRESH_RATE.minimum;
            drop(status);

            // With thousands of services, refreshes are too far apart to notice an incident in
            // time, so check the failing services in between.
            while next_check < next {
                sleep_until(next_check).await;
                let started_at = Instant::now();
                let Ok(checked) = self.check_failing_services().await else {
                    return;
                };
                next_check = started_at + IDLE_REFRESH_RATE.interval(checked);
            }
            sleep_until(next).await;
        }
    }

    /// Updates the cached status of the services that have many errors or an urgent alarm, and
    /// returns how many there are.
    async fn check_failing_services(&self) -> Result<usize, Status> {
        let mut names = self.callers.poll_failing_services(LOAD_TIMEOUT).await;

        let _guard = self.state.refresh_lock.lock().await;
        let Some(last) = self.last_status() else {
            return Ok(0);
        };
        for alarm in last.all_alarms().filter(|alarm| is_urgent(alarm)) {
            // Alarms about the registry have no service.
            names.extend(ServiceName::parse(&alarm.service).ok());
        }
        names.sort_unstable();
        names.dedup();

        if !names.is_empty() {
            let status = self.update_status(&last, &names).await?;
            self.publish_status(status);
        }
        Ok(names.len())
    }

    /// Polls every replica and records the load history until canceled.
    pub(crate) async fn record_load(self: Arc<Self>) {
        let mut polled_at = Instant::now();
        loop {
            let now = wall_clock::now();
            let elapsed = std::mem::replace(&mut polled_at, Instant::now()).elapsed();
            let mut poll = self.callers.poll_active_groups(elapsed, LOAD_TIMEOUT).await;
            poll.forget_idle_replicas(|replica| self.callers.poller.was_serving(replica));

            let registry = self.cluster.raft.registry();
            let period = {
                let mut history = self.state.load.lock();
                history.record(now, &poll, &registry);
                history.recent_history.track_switches(&registry, now);
                history.period()
            };
            drop(registry);

            sleep(period).await;
        }
    }

    /// Periodically logs the certificate alarms for this replica and its clients.
    pub(super) async fn log_certificate_alarms(self: Arc<Self>) {
        loop {
            let status = local_status(&self).await;
            let client_alarms = certificates::cluster_alarms(&[status], credentials::now());
            for alarm in certificates::file_alarms(&self)
                .into_iter()
                .chain(client_alarms)
            {
                warn!("{alarm}");
            }
            sleep(LOG_ALARMS_INTERVAL).await;
        }
    }

    /// Returns the cached status, or `None` before the first refresh.
    pub(crate) fn last_status(&self) -> Option<Arc<RegistryStatus>> {
        self.state.status.load_full()
    }

    /// Returns the status, refreshing it at most as often as `ACTIVE_REFRESH_RATE` allows.
    pub(crate) async fn recent_status(&self) -> Result<Arc<RegistryStatus>, Status> {
        self.cached_status(ACTIVE_REFRESH_RATE).await
    }

    /// Returns the status from a refresh that started after this call. Concurrent requests share
    /// one refresh.
    pub(crate) async fn fresh_status(&self) -> Result<Arc<RegistryStatus>, Status> {
        self.cached_status(RefreshRate::default()).await
    }

    /// Returns the cached status. If `rate` calls for a refresh, first refreshes the status and
    /// publishes any alarm transitions.
    async fn cached_status(&self, rate: RefreshRate) -> Result<Arc<RegistryStatus>, Status> {
        let requested_at = Instant::now();
        let _guard = self.state.refresh_lock.lock().await;
        if let Some(last) = self.last_status()
            && requested_at < next_refresh_at(&last, rate)
        {
            return Ok(last);
        }

        let status = self.gather_status().await?;
        Ok(self.publish_status(status))
    }

    /// Caches `status` and publishes any alarm transitions. The caller must hold `refresh_lock`.
    fn publish_status(&self, mut status: RegistryStatus) -> Arc<RegistryStatus> {
        let mut tracker = self.state.alarms.lock();
        let changes = tracker.update(status.checked_at, status.all_alarms());
        for service in &mut status.services {
            tracker.add_start_times(&mut service.alarms);
        }

        self.publish_failing(&status);
        let status = Arc::new(status);
        self.state.status.store(Some(Arc::clone(&status)));
        for (change, alarm) in changes {
            self.publish_change(&AlarmChange {
                change,
                alarm,
                at: status.checked_at,
            });
        }
        status
    }

    fn publish_change(&self, transition: &AlarmChange) {
        self.state
            .subscribers
            .lock()
            .retain(|subscriber| subscriber.send(transition.clone()).is_ok());

        let kind = match transition.change {
            Change::AlreadyFiring => return,
            Change::Fired => TimelineKind::AlarmFiring,
            Change::Resolved => TimelineKind::AlarmResolved,
        };
        if let Ok(service) = ServiceName::parse(&transition.alarm.service) {
            self.timeline
                .add_alarm(&service, transition.at, kind, &transition.alarm.message);
        }
    }

    /// Subscribes to alarm transitions, starting with a [`Change::AlreadyFiring`] for each current
    /// alarm.
    ///
    /// The channel is unbounded, so the receiver must not block on I/O.
    pub(super) fn subscribe_to_alarms(&self) -> mpsc::UnboundedReceiver<AlarmChange> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let tracker = self.state.alarms.lock();
        let at = self
            .last_status()
            .map_or(Timestamp::UNIX_EPOCH, |status| status.checked_at);
        for alarm in tracker.firing().cloned() {
            // Sending can't fail, because `receiver` is still in scope.
            let _ = sender.send(AlarmChange {
                change: Change::AlreadyFiring,
                alarm,
                at,
            });
        }
        self.state.subscribers.lock().push(sender);
        receiver
    }

    /// Publishes the set of failing services. Envoy then reports per-method statistics for those
    /// services, for display in `trimtab status`.
    fn publish_failing(&self, status: &RegistryStatus) {
        use AlarmKind::{HighErrorRate, InstanceHighErrorRate, ReleaseHighErrorRate};
        let is_about_requests = |alarm: &Alarm| {
            matches!(
                alarm.kind(),
                HighErrorRate | ReleaseHighErrorRate | InstanceHighErrorRate
            )
        };
        let failing: BTreeSet<ServiceName> = status
            .services
            .iter()
            .filter(|service| service.alarms.iter().any(is_about_requests))
            .flat_map(|service| ServiceName::parse(&service.service))
            .collect();

        self.failing.send_if_modified(|published| {
            let has_changed = **published != failing;
            *published = Arc::new(failing);
            has_changed
        });
    }

    /// Fills in each alarm's `since` field, if this replica recorded when the alarm started.
    pub(crate) fn add_alarm_times(&self, service: &mut DescribeResponse) {
        self.state
            .alarms
            .lock()
            .add_start_times(&mut service.alarms);
    }

    pub(crate) fn earlier_requests(
        &self,
        registry: &Registry,
        name: &ServiceName,
    ) -> EarlierRequests {
        let Some(service) = registry.service(name) else {
            return EarlierRequests::default();
        };
        let now = wall_clock::now();

        let long = self.state.load.lock().recent_history.windows(service, now);
        let tracker = self.state.alarms.lock();
        let firing = tracker
            .firing_for(name.as_str(), now)
            .filter_map(|(alarm, age)| requests::to_firing(alarm, age));
        EarlierRequests {
            long,
            firing: firing.collect(),
        }
    }

    /// Locks and returns the last hour of load history for all services.
    pub(crate) fn request_history(&self) -> MutexGuard<'_, History> {
        self.state.load.lock()
    }

    /// Returns a service's load history for the periods ending later than `after`.
    pub(crate) fn load_history(&self, service: &ServiceName, after: Timestamp) -> LoadHistory {
        self.state.load.lock().for_service(service.as_str(), after)
    }
}

/// Returns when `last` becomes due for a refresh at `rate`.
fn next_refresh_at(last: &RegistryStatus, rate: RefreshRate) -> Instant {
    last.started_at + rate.interval(last.services.len())
}

/// Returns whether the alarm's service must be checked between refreshes.
///
/// This includes every alarm that the webhook holds back until a later check confirms it.
fn is_urgent(alarm: &Alarm) -> bool {
    alarm.severity() == Severity::Critical
        || matches!(
            alarm.kind(),
            AlarmKind::ReleaseHighErrorRate | AlarmKind::FailoverUnavailable
        )
}
