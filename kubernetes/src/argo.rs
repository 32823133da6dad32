//! Canary analysis for Argo Rollouts: Argo manages the Pods, and the registry manages traffic.
//!
//! Argo scales up the new release and pauses. The sync controller then starts a Trimtab rollout
//! and, depending on the verdict, resumes or aborts Argo. In these modules, a capitalized *Rollout*
//! is Argo's resource and a lowercase *rollout* is Trimtab's.
//!
//! Each reconcile reads the state of Kubernetes (`releases`) and the registry (`service_state`),
//! picks at most one action (`rules`), and performs it (`execute`). Decisions depend only on
//! current state, so the controller can safely restart at any time.

mod action;
mod events;
mod execute;
mod object;
mod rejections;
mod releases;
mod revert;
mod rules;
mod service_state;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt;
use kube::runtime::controller::{self, Action as Requeue};
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use trimtab_admin::AdminClient;
use trimtab_proto::v1::Rollout;

use crate::apiserver::events::{Event, REFRESH_INTERVAL};
use crate::apiserver::{self, WATCH_TIMEOUT_SECONDS, describe};
use crate::argo::action::Action;
use crate::argo::execute::ActionOutcome;
use crate::argo::object::{ArgoRollout, resource};
use crate::argo::rejections::{Attempt, Rejections};
use crate::argo::releases::{Releases, Unmanaged};
use crate::argo::revert::LastDeploy;
use crate::argo::rules::Decision;
use crate::argo::service_state::{ServiceState, is_live};
use crate::inventory::Sets;

/// Registry poll intervals during and between deploys. Changes to the Rollout itself are handled
/// immediately.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

/// Delay after an action, since one often leads to another.
const FOLLOW_UP_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum concurrent reconciles per namespace.
const CONCURRENCY: u16 = 8;

pub(crate) struct Controller {
    pub(crate) client: Client,
    pub(crate) admin: AdminClient,
    pub(crate) source: String,
    pub(crate) sets: watch::Receiver<Sets>,
    /// Whether this is the source's active controller. A standby leaves Rollouts alone.
    pub(crate) is_active: watch::Receiver<bool>,
    /// Each Event's last message and write time, keyed by Rollout UID and Event key. Losing this
    /// cache in a restart only causes redundant writes.
    pub(crate) written_events: Mutex<HashMap<String, WrittenEvent>>,
    pub(crate) rejections: Mutex<Rejections>,
}

pub(crate) struct WrittenEvent {
    message: String,
    at: Instant,
}

impl Controller {
    /// Reconciles a namespace's Rollouts forever, waiting for Argo's CRD if it isn't installed yet.
    pub(crate) async fn run(self: Arc<Self>, namespace: String) {
        let config = watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS);
        let reconcile = |argo: Arc<ArgoRollout>, this: Arc<Self>| async move {
            Ok::<_, Infallible>(Requeue::requeue(this.reconcile(&argo).await))
        };
        let mut results =
            controller::Controller::new_with(self.api(&namespace), config, resource())
                .with_config(controller::Config::default().concurrency(CONCURRENCY))
                .run(reconcile, |_, never, _| match *never {}, self)
                .boxed();

        while let Some(result) = results.next().await {
            if let Err(controller::Error::QueueError(error)) = result {
                tracing::warn!(%namespace, "failed to watch Argo Rollouts: {}", describe(&error));
            }
        }
    }

    fn api(&self, namespace: &str) -> Api<ArgoRollout> {
        Api::namespaced_with(self.client.clone(), namespace, &resource())
    }

    /// Performs a Rollout's next action and records its Events. Returns the requeue delay.
    async fn reconcile(&self, argo: &ArgoRollout) -> Duration {
        let releases = match &*self.sets.borrow() {
            Ok(snapshot) if *self.is_active.borrow() => Releases::new(argo, &self.source, snapshot),
            _ => return BUSY_INTERVAL,
        };
        let releases = match releases {
            Ok(releases) => releases,
            Err(Unmanaged { warning }) => {
                self.record_events(argo, warning.into_iter().collect())
                    .await;
                return BUSY_INTERVAL;
            }
        };
        let Some(service) = self.read_service_state(&releases).await else {
            return BUSY_INTERVAL;
        };

        let Decision { action, mut events } = rules::decide(&releases, &service);
        let mut has_acted = false;
        if let Some(action) = action {
            match self.try_action(argo, &releases, &service, &action).await {
                Ok(ActionOutcome::Applied) => {
                    has_acted = true;
                    events.extend(events::action_completed(&action, &releases, &service));
                }
                Ok(ActionOutcome::Outdated) => {}
                Err(blocked) => events.extend(blocked),
            }
        }
        events.extend(object::warnings(argo));
        self.record_events(argo, events).await;

        if has_acted {
            FOLLOW_UP_INTERVAL
        } else if !releases.is_deploying() && service.has_all_traffic(&releases.stable.group) {
            IDLE_INTERVAL
        } else {
            BUSY_INTERVAL
        }
    }

    /// Executes an action, unless it's in backoff after a rejection. A new rejection is
    /// returned as an Event.
    async fn try_action(
        &self,
        argo: &ArgoRollout,
        releases: &Releases,
        service: &ServiceState,
        action: &Action,
    ) -> Result<ActionOutcome, Option<Event>> {
        let uid = argo.uid().unwrap_or_default();
        let attempt = Attempt {
            action: action.to_string(),
            rollout_version: argo.resource_version(),
            service_revision: service.status.revision,
        };
        if !self
            .rejections
            .lock()
            .is_due(&uid, &attempt, Instant::now())
        {
            return Err(None);
        }

        let result = self.execute(argo, releases, service, action).await;
        result.map_err(|error| {
            self.rejections.lock().record(uid, attempt, Instant::now());
            let message = format!("Cannot {action} yet: {error}");
            Some(Event::warning("Blocked", message))
        })
    }

    /// Fetches the service's state from the registry. Returns `None` if the service isn't
    /// registered yet or no fresh, consistent state is available.
    async fn read_service_state(&self, releases: &Releases) -> Option<ServiceState> {
        let name = &releases.service;
        let log = |error: &_| tracing::debug!(service = %name, "failed to read service: {error}");

        // List rollouts first, because that RPC waits for the replica to catch up.
        let mut list = self
            .admin
            .list_rollouts(Some(name))
            .await
            .inspect_err(log)
            .ok()?;
        let mut status = self.admin.describe(name).await.inspect_err(log).ok()?;

        // Ignore bakes. The sync controller never starts one, so it treats a bake's route changes
        // like any other manual change.
        list.rollouts.retain(|rollout| !rollout.plan().is_bake);
        status.rollout.take_if(|rollout| rollout.plan().is_bake);

        // The two reads aren't atomic. If they disagree about the route or the latest rollout, wait
        // for the next reconcile rather than act on a state that never existed.
        let is_behind = list
            .rollouts
            .iter()
            .any(|rollout| rollout.route_revision > status.route_revision);
        let state = |rollout: &Rollout| (rollout.id, rollout.state);
        let has_rollout_changed = status
            .rollout
            .as_ref()
            .is_some_and(|later| Some(state(later)) != list.rollouts.first().map(state));
        if has_rollout_changed || list.possibly_stale || status.possibly_stale || is_behind {
            return None;
        }

        let mut service = ServiceState {
            status,
            rollouts: list.rollouts,
            ..ServiceState::default()
        };
        if releases.is_deploying() && !service.rollouts.first().is_some_and(is_live) {
            let history = self.admin.history(name, None).await.inspect_err(log).ok()?;
            let now = SystemTime::now();
            let last_change = history.changes.iter().find(|change| change.after.is_some());
            let age = last_change.and_then(|change| now.duration_since(change.at()?).ok());
            service.route_age = age.unwrap_or_default();
            service.last_deploy = LastDeploy::find(&history.changes, now);
        }
        Some(service)
    }

    /// Records a Rollout's Events, skipping recent duplicates.
    async fn record_events(&self, argo: &ArgoRollout, events: Vec<Event>) {
        self.written_events
            .lock()
            .retain(|_, event| event.at.elapsed() < REFRESH_INTERVAL);

        for event in events {
            let key = format!("{}.{}", argo.uid().unwrap_or_default(), event.key);
            let is_written = self
                .written_events
                .lock()
                .get(&key)
                .is_some_and(|previous| previous.message == event.message);
            if is_written {
                continue;
            }

            let object = argo.object_ref(&resource());
            match apiserver::events::write(self.client.clone(), object, &event).await {
                Ok(_) => {
                    self.written_events.lock().insert(
                        key,
                        WrittenEvent {
                            message: event.message,
                            at: Instant::now(),
                        },
                    );
                }
                Err(error) => {
                    tracing::warn!(rollout = %argo.name_any(), "failed to write Event: {}", describe(&error))
                }
            }
        }
    }
}
