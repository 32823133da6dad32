//! What a replica records in the background: the last description of all services, the times of
//! alarms, and the calls of the last hour. The console and the metrics share it.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;
use trimtab_load::history::History;
use trimtab_proto::internal::v1::TablePeriod;
use trimtab_proto::v1::{Alarm, AlarmKind, DescribeResponse, LoadHistory};
use trimtab_registry::name::ServiceName;

use self::alarm_times::AlarmTimes;
use crate::admin::Admin;
use crate::admin::overview::Survey;

mod alarm_times;

/// The minimum time between two surveys without a viewer, and the time for each service.
const IDLE_PACE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_millis(2));

/// The same with viewers. The pause grows with the work, so that surveys leave time for writes.
const VIEWED_PACE: (Duration, Duration) = (Duration::from_millis(150), Duration::from_micros(400));

/// Half of the shortest period of the history.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Monitor {
    survey: ArcSwapOption<Survey>,
    /// Held during a survey, so that viewers share one.
    surveying: tokio::sync::Mutex<()>,
    alarm_times: Mutex<AlarmTimes>,
    load: Mutex<History>,
}

impl Admin {
    /// Keeps the last survey recent, until it is cancelled.
    pub(crate) async fn monitor_services(self) {
        let mut status = self.context.handle.status();
        if status.wait_for(|status| status.caught_up).await.is_err() {
            return;
        }
        self.context.timeline.start();
        loop {
            // An error means that the replica is stopping.
            let Ok(survey) = self.survey_at_pace(IDLE_PACE).await else {
                return;
            };
            let next = next_survey(&survey, IDLE_PACE);
            drop(survey);
            sleep_until(next).await;
        }
    }

    /// Records the calls of all callers, until it is cancelled.
    pub(crate) async fn record_load(self) {
        let context = &self.context;
        loop {
            let now_ms = context.now_ms();
            let mut poll = context
                .poll_load(None, TablePeriod::Unspecified, LOAD_TIMEOUT)
                .await;
            poll.forget_idle_replicas(|replica| context.poller.was_serving(replica));
            let period = {
                let mut history = self.monitor.load.lock();
                history.add(now_ms, &poll);
                history.period()
            };
            sleep(period).await;
        }
    }

    /// The last survey. `None` before the replica has caught up.
    pub(crate) fn last_survey(&self) -> Option<Arc<Survey>> {
        self.monitor.survey.load_full()
    }

    /// A survey that is as new as the number of services allows.
    pub(crate) async fn recent_survey(&self) -> Result<Arc<Survey>, Status> {
        self.survey_at_pace(VIEWED_PACE).await
    }

    /// A survey that began after this call. Requests that wait at the same time share it.
    pub(crate) async fn new_survey(&self) -> Result<Arc<Survey>, Status> {
        self.survey_at_pace((Duration::ZERO, Duration::ZERO)).await
    }

    async fn survey_at_pace(&self, pace: (Duration, Duration)) -> Result<Arc<Survey>, Status> {
        let asked = Instant::now();
        let _surveying = self.monitor.surveying.lock().await;
        if let Some(last) = self.last_survey()
            && asked < next_survey(&last, pace)
        {
            return Ok(last);
        }
        let mut survey = self.survey().await?;
        let mut times = self.monitor.alarm_times.lock();
        for (service, kind, message) in times.update(survey.at_ms, &survey.services) {
            if let Ok(service) = ServiceName::parse(&service) {
                (self.context.timeline).add_alarm(&service, survey.at_ms, kind, &message);
            }
        }
        (survey.services.iter_mut()).for_each(|service| times.fill_in(service));
        self.publish_failing(&survey);
        let survey = Arc::new(survey);
        self.monitor.survey.store(Some(Arc::clone(&survey)));
        Ok(survey)
    }

    /// Makes Envoys report the methods of the services whose calls fail, so that `status` can name
    /// them.
    fn publish_failing(&self, survey: &Survey) {
        use AlarmKind::{CallsFail, InstanceFails, ReleaseFails};
        let is_about_calls =
            |alarm: &Alarm| matches!(alarm.kind(), CallsFail | ReleaseFails | InstanceFails);
        let services = survey.services.iter();
        let failing = services.filter(|service| service.alarms.iter().any(is_about_calls));
        let failing = Arc::new(
            failing
                .flat_map(|service| ServiceName::parse(&service.service))
                .collect(),
        );
        (self.context.failing)
            .send_if_modified(|known| std::mem::replace(known, failing) != *known);
    }

    /// Sets `since` of the alarms whose start this replica has seen.
    pub(crate) fn add_alarm_times(&self, service: &mut DescribeResponse) {
        self.monitor.alarm_times.lock().fill_in(service);
    }

    /// The calls to all services in the last hour.
    pub(crate) fn history_of_calls(&self) -> MutexGuard<'_, History> {
        self.monitor.load.lock()
    }

    /// The calls to a service in the periods that end after `after_ms`.
    pub(crate) fn load_history(&self, service: &ServiceName, after_ms: u64) -> LoadHistory {
        self.monitor.load.lock().of(service.as_str(), after_ms)
    }
}

fn next_survey(last: &Survey, (minimum, per_service): (Duration, Duration)) -> Instant {
    last.began + minimum.max(per_service * last.services.len() as u32)
}
