//! Drives the rollout controller while this replica is the leader.
//!
//! The `trimtab-rollout` crate makes the decisions, and this loop performs its I/O: polling
//! replicas for load, scraping instances, querying Prometheus and proposing the resulting moves.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tonic::Status;
use tracing::{Instrument as _, debug, debug_span, info};
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_proto::internal::v1::TablePeriod;
use trimtab_proto::v1::{ChangeOptions, DescribeRequest, Severity, TeardownRequest};
use trimtab_registry::command::{Command, MoveRollout};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::Move;
use trimtab_registry::state::Registry;
use trimtab_rollout::{Controller, Decision, QueryTarget, ScrapeTarget, TICK};

use crate::convert;
use crate::operations::Operations;
use crate::operations::changes::log_commit;
use crate::operations::principal::Principal;
use crate::operations::teardown_guard::IDLE_FOR_DEFAULT;
use crate::tasks::{propagate_panic, ticks};
use crate::wall_clock;

/// Per-replica poll timeout. Shorter than a tick, so that a slow replica can't stretch the analysis
/// intervals.
const POLL_TIMEOUT: Duration = Duration::from_millis(800);

/// The scrapes in progress.
type Scrapes = JoinSet<FinishedScrape>;

struct FinishedScrape {
    target: ScrapeTarget,
    /// When the scrape completed, relative to replica startup.
    at: Duration,
    result: Result<Scrape, ScrapeError>,
}

/// Discards the controller when the leader term ends or the rollout loop panics. A panic could
/// leave the controller half updated. The next controller resumes from the stored checkpoints.
struct AnalysisGuard(Arc<Mutex<Option<Controller>>>);

impl Drop for AnalysisGuard {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// Runs rollouts for the duration of one leader term.
pub(crate) async fn run(operations: Arc<Operations>, term: u64) {
    *operations.monitor.analysis.lock() = Some(Controller::new(term));
    let _analysis_guard = AnalysisGuard(Arc::clone(&operations.monitor.analysis));

    // Queries, commits and teardowns can be slow, so they run in separate tasks to avoid delaying
    // the analysis.
    let mut tasks = JoinSet::new();
    let mut scrapes = Scrapes::new();
    let mut ticks = ticks(TICK);
    loop {
        ticks.tick().await;
        // Finished tasks stay in the set until they are joined.
        while let Some(result) = tasks.try_join_next() {
            propagate_panic(result);
        }

        for target in due_queries(&operations).await {
            spawn_query(&operations, target, &mut tasks);
        }
        for decision in tick(&operations, term, &mut scrapes).await {
            spawn_decision(Arc::clone(&operations), decision, &mut tasks);
        }
    }
}

/// Spawns a Prometheus query that reports its result to the controller.
fn spawn_query(operations: &Operations, target: QueryTarget, tasks: &mut JoinSet<()>) {
    let prometheus = Arc::clone(&operations.prometheus);
    let controller = Arc::clone(&operations.monitor.analysis);
    tasks.spawn(async move {
        let result = prometheus.query_groups(&target).await;
        let result = result.map_err(|error| error.to_string());
        if let Some(controller) = controller.lock().as_mut() {
            controller.add_query_result(&target, result);
        }
    });
}

/// Spawns a task to carry out a controller decision.
fn spawn_decision(operations: Arc<Operations>, decision: Decision, tasks: &mut JoinSet<()>) {
    match decision {
        Decision::Move(command) => {
            let _entered = debug_span!("rollout", id = command.id.0).entered();
            debug!(
                rollout = command.id.0,
                to = ?command.to,
                cause = ?command.finding.cause,
                reason = command.finding.message().as_str(),
                "rollout transition selected"
            );

            tasks.spawn(propose(operations, command).in_current_span());
        }
        Decision::TearDown { id, service, group } => {
            let _entered = debug_span!("rollout", id = id.0, %service, %group).entered();
            debug!(rollout = id.0, %service, %group, "control teardown is due");

            let request = teardown_request(&operations.cluster.raft.registry(), &service, &group);
            tasks.spawn(tear_down(operations, id, request).in_current_span());
        }
    }
}

/// Polls the replicas, analyzes any intervals that are due and starts the next round of scrapes.
async fn tick(operations: &Operations, term: u64, scrapes: &mut Scrapes) -> Vec<Decision> {
    let registry = operations.cluster.raft.registry();
    let services = match operations.monitor.analysis.lock().as_mut() {
        Some(controller) => controller.tick(&registry, &operations.monitor.request_history()),
        None => return Vec::new(),
    };
    if registry.rollouts().open().len() == 0 {
        return Vec::new();
    }

    let (poll, lagging) = tokio::join!(
        operations
            .callers
            .poll_load(&services, TablePeriod::Total, POLL_TIMEOUT),
        services_with_lagging_pollers(operations, &registry, &services)
    );

    let controller = Arc::clone(&operations.monitor.analysis);
    let now = wall_clock::now();
    let finished_scrapes: Vec<_> = std::iter::from_fn(|| scrapes.try_join_next())
        .filter_map(propagate_panic)
        .collect();
    let reports = Arc::clone(&operations.callers.reports);
    let started = operations.cluster.started;
    let degraded = operations.monitor.degraded_services();
    let analyze = move || {
        let mut controller = controller.lock();
        // Blocking tasks can't be canceled, so this task may still be running after the leader term
        // ends. Don't pass its outdated poll results to the next term's controller.
        let controller = controller
            .as_mut()
            .filter(|controller| controller.term() == term)?;

        controller.await_callers(&registry, &lagging);
        for FinishedScrape { target, at, result } in finished_scrapes {
            controller.add_scrape(&target, at, result);
        }

        let targets = controller.scrape_targets(&registry);
        let decisions = controller.analyze(&registry, &poll, &degraded, now);
        for (service, group, load) in controller.take_scraped() {
            reports.add_scraped(started.elapsed(), service, group, &load);
        }
        Some((targets, decisions))
    };
    let analysis = propagate_panic(spawn_blocking(analyze).await).flatten();
    let Some((targets, decisions)) = analysis else {
        // Either the task never ran or the term has ended.
        return Vec::new();
    };

    start_scrapes(operations, targets, scrapes);
    decisions
}

fn start_scrapes(operations: &Operations, mut targets: Vec<ScrapeTarget>, scrapes: &mut Scrapes) {
    // Some scrapes are skipped under overload. Shuffle the targets so that the same instances
    // aren't skipped every time.
    targets.shuffle(&mut rand::rng());
    for mut target in targets {
        let scraper = Arc::clone(&operations.scraper);
        let started = operations.cluster.started;
        scrapes.spawn(async move {
            let result = scraper.scrape_for_rollout(&mut target).await;
            let at = started.elapsed();
            FinishedScrape { target, at, result }
        });
    }
}

async fn due_queries(operations: &Operations) -> Vec<QueryTarget> {
    let registry = operations.cluster.raft.registry();
    let uses_queries = registry
        .rollouts()
        .open()
        .any(|rollout| !rollout.plan.queries.is_empty());
    if !uses_queries {
        return Vec::new();
    }

    let queries = operations.query_file.read().await;
    match operations.monitor.analysis.lock().as_mut() {
        Some(controller) => controller.due_queries(&registry, &queries, wall_clock::now()),
        None => Vec::new(),
    }
}

/// Returns the services whose polling callers haven't acked a recent change.
///
/// A change is recent if polling callers are still within the time they're allowed for an ack.
/// Older changes are ignored, because a caller that far behind raises an alarm instead.
async fn services_with_lagging_pollers(
    operations: &Operations,
    registry: &Registry,
    services: &[ServiceName],
) -> Vec<ServiceName> {
    let Some(window_seconds) = operations.callers.connected.polling_ack_window_seconds() else {
        return Vec::new();
    };

    let mut changed_services = Vec::new();
    let mut revisions = Vec::new();
    for name in services {
        let Some(change) = registry
            .service(name)
            .and_then(|service| service.history().next())
        else {
            continue;
        };
        let age = wall_clock::now().abs_diff(change.at);
        if age.as_secs() < window_seconds.into() {
            changed_services.push(name.clone());
            revisions.push(change.revision.0);
        }
    }
    if changed_services.is_empty() {
        return Vec::new();
    }

    // On timeout, assume that every recently changed service has lagging callers.
    if let Ok(acks) = timeout(
        POLL_TIMEOUT,
        operations
            .callers
            .ack_collector
            .count(&changed_services, revisions),
    )
    .await
    {
        changed_services.retain(|service| {
            acks.count(service)
                .lowest_behind
                .contains_key(&window_seconds)
        });
    }
    changed_services
}

async fn propose(operations: Arc<Operations>, command: MoveRollout) {
    let rollout = command.id.0;
    let to = command.to;
    let reason = command.finding.message();
    debug!(
        term = command.term,
        from_revision = command.from.0,
        ?to,
        "proposing a rollout transition"
    );

    let result = operations
        .cluster
        .raft
        .propose(Command::MoveRollout(command))
        .await;
    if let Ok(outcome) = &result {
        log_commit(outcome);
    }
    match result {
        Ok(_) if to == Move::Stay => {}
        Ok(_) => info!(rollout, ?to, reason, "rollout transition committed"),
        Err(error) => debug!(rollout, ?to, %error, "failed to commit rollout transition"),
    }
}

/// Builds the request for an automatic teardown.
///
/// An open stream normally blocks a teardown. If the group only has Pods, it doesn't, because the
/// registry doesn't stop them and Kubernetes gives their streams a grace period.
fn teardown_request(
    registry: &Registry,
    service: &ServiceName,
    group: &GroupName,
) -> TeardownRequest {
    let has_only_pods = registry.service(service).is_some_and(|service| {
        service
            .instances()
            .filter(|instance| instance.group() == group)
            .all(|instance| instance.origin().is_some())
    });
    TeardownRequest {
        service: service.to_string(),
        group: group.to_string(),
        // `end_streams_after` would otherwise turn off the idle check.
        idle_for: Some(convert::duration(IDLE_FOR_DEFAULT)),
        end_streams_after: has_only_pods.then(|| convert::duration(Duration::from_secs(1))),
        ..TeardownRequest::default()
    }
}

async fn tear_down(operations: Arc<Operations>, id: Revision, mut request: TeardownRequest) {
    request.options = Some(ChangeOptions {
        actor: format!("rollout {id}"),
        reason: "--teardown-after elapsed".to_owned(),
        ..ChangeOptions::default()
    });

    let Err(rejection) = tear_down_if_healthy(&operations, request).await else {
        return;
    };
    debug!(reason = rejection.message(), "control teardown deferred");
    if let Some(controller) = operations.monitor.analysis.lock().as_mut() {
        controller.record_teardown_rejection(id, rejection.message());
    }
}

/// Tears down a control, unless the service has an alarm more severe than a warning.
///
/// The teardown is unattended, so the control is kept as a rollback target while anything is wrong.
async fn tear_down_if_healthy(
    operations: &Operations,
    request: TeardownRequest,
) -> Result<(), Status> {
    let service = request.service.clone();
    let description = operations
        .monitor
        .describe(DescribeRequest { service })
        .await?;
    let mut alarms = description.alarms.iter();
    if let Some(alarm) = alarms.find(|alarm| alarm.severity() != Severity::Warning) {
        let reason = format!("the service has an alarm: {}", alarm.message);
        return Err(Status::failed_precondition(reason));
    }

    operations.teardown(Principal::registry(), request).await?;
    Ok(())
}
