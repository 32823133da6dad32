//! A deploy script that randomly reads, shifts and rolls back the route, recording each result.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use trimtab_admin::AdminClient;
use trimtab_admin::change::{
    ChangeOptions, RollbackTarget, ServiceShift, ShiftTarget, TOTAL_BASIS_POINTS, Undo,
};
use trimtab_client::Error;
use trimtab_client::registry::Replicas;
use trimtab_proto::v1::{Route, RouteChange};
use trimtab_tests::history::{ObservedRoute, Operation, RouteRequest, RouteResponse, Routes};

use crate::actors::{SERVICE, wait_for_stdin_close};
use crate::clock;
use crate::record::{Event, Recorder};

/// How long to wait for all callers to ack a change.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Script {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
    pub(crate) endpoints: String,
}

struct ScriptRunner {
    script: Script,
    operator: AdminClient,
    /// The latest known route revision. If `None`, the next request must be a read.
    known: Option<u64>,
}

impl Script {
    pub(super) async fn run(self) {
        let cluster = Replicas::parse(&self.endpoints).expect("valid endpoints");
        let operator = AdminClient::new(cluster.starting_at(rand::random_range(0..9)));
        let mut work = ScriptRunner {
            script: self,
            operator,
            known: None,
        };
        let over = wait_for_stdin_close();
        tokio::pin!(over);
        loop {
            // Stay outside the `select!`: a canceled request would be missing from the history.
            work.send_request().await;
            let pause = rand::random_range(20..150);
            tokio::select! {
                () = &mut over => return,
                () = sleep(Duration::from_millis(pause)) => {}
            }
        }
    }
}

// === impl ScriptRunner ===

impl ScriptRunner {
    async fn send_request(&mut self) {
        let rng = rand::random_range(0..100);
        match self.known {
            None => self.read().await,
            Some(_) if rng < 35 => self.read().await,
            Some(known) if rng < 90 => self.shift((rng < 80).then_some(known)).await,
            Some(known) => self.roll_back((rng < 98).then_some(known)).await,
        }
    }

    async fn read(&mut self) {
        let called = clock::now();
        let view = self.operator.resolve(SERVICE, true).await;
        let request = RouteRequest::Read(vec![SERVICE.to_owned()]);
        let response = view.map(|view| {
            self.known = Some(view.route_revision);
            RouteResponse::Read(observed(view.route_revision, view.route()))
        });
        self.record(called, request, response);
    }

    async fn shift(&mut self, expected: Option<u64>) {
        let weights = self.weights();
        let mut shift = ServiceShift::new(SERVICE, ShiftTarget::Weights(weights.clone()));
        shift.expected_route_revision = expected;
        let request = RouteRequest::Shift(vec![(SERVICE.to_owned(), expected, text(&weights))]);
        let called = clock::now();
        let outcome = self.operator.shift(&[shift], &self.options()).await;
        let outcome = outcome.map(|response| (response.revision, response.changes));
        self.record_change(called, request, outcome).await;
    }

    async fn roll_back(&mut self, expected: Option<u64>) {
        let mut target = RollbackTarget::new(SERVICE, Undo::LastGroup);
        target.expected_route_revision = expected;
        let request = RouteRequest::Rollback(SERVICE.to_owned(), expected);
        let called = clock::now();
        let outcome = self.operator.rollback(&[target], &self.options()).await;
        let outcome = outcome.map(|response| (response.revision, response.changes));
        self.record_change(called, request, outcome).await;
    }

    fn options(&self) -> ChangeOptions {
        let mut options = ChangeOptions::default();
        options.actor = self.script.name.clone();
        // Bypass the guards, since injected faults can leave instances unready.
        options.force = true;
        options.redeploy = true;
        options
    }

    /// Returns random weights for either one or two groups.
    fn weights(&self) -> BTreeMap<String, u32> {
        let mut rng = rand::rng();
        let groups = &self.script.groups;
        let mut any = || groups[rng.random_range(0..groups.len())].clone();
        let (one, other) = (any(), any());
        if one == other {
            return BTreeMap::from([(one, TOTAL_BASIS_POINTS)]);
        }
        let share = share(&mut rng);
        BTreeMap::from([(one, share), (other, TOTAL_BASIS_POINTS - share)])
    }

    async fn record_change(
        &mut self,
        called: u64,
        request: RouteRequest,
        outcome: Result<Changes, Error>,
    ) {
        let changed = outcome
            .as_ref()
            .ok()
            .filter(|(_, changes)| !changes.is_empty());
        let revision = changed.map(|(revision, _)| *revision);
        // If nothing changed, the known revision may be stale. Clearing it forces a read.
        self.known = revision;
        self.record(called, request, answered(outcome));
        if let Some(revision) = revision.filter(|_| rand::random_bool(0.5)) {
            self.confirm(revision).await;
        }
    }

    fn record(&self, called: u64, request: RouteRequest, response: Result<RouteResponse, Error>) {
        let returned = clock::now();
        let is_read = matches!(request, RouteRequest::Read(_));
        let known = match response {
            Ok(response) => Some(response),
            // The request definitely wasn't applied and never will be.
            Err(error)
                if is_read || matches!(error, Error::Unavailable { .. } | Error::Conflict(_)) =>
            {
                let reason = error.to_string();
                return Recorder.record(&Event::NotDone {
                    called,
                    returned,
                    reason,
                });
            }
            Err(_) => None,
        };
        Recorder.record(&Event::Requested(Operation {
            called,
            started: returned,
            returned: known.is_some().then_some(returned),
            request,
            response: known,
        }));
    }

    /// Records a confirmation if all callers ack `revision` within [`ACK_TIMEOUT`].
    async fn confirm(&self, revision: u64) {
        let mut acks = self.operator.acks(&[SERVICE.to_owned()], revision);
        let confirmed = async {
            while let Ok(Some(progress)) = acks.next().await {
                if progress.complete {
                    return true;
                }
            }
            false
        };
        if timeout(ACK_TIMEOUT, confirmed).await == Ok(true) {
            let at = clock::now();
            Recorder.record(&Event::Confirmed { at, revision });
        }
    }
}

// === helpers ===

/// The revision of a shift or a rollback, and the routes that it changed.
type Changes = (u64, Vec<RouteChange>);

fn share(rng: &mut impl Rng) -> u32 {
    rng.random_range(1..TOTAL_BASIS_POINTS)
}

/// Converts a change's outcome for the linearizability checker, treating rejections and revision
/// mismatches as definite responses rather than errors.
fn answered(outcome: Result<Changes, Error>) -> Result<RouteResponse, Error> {
    match outcome {
        Ok((revision, changes)) => Ok(match changes.first() {
            Some(change) => RouteResponse::Changed(revision, observed(revision, change.after())),
            None => RouteResponse::Unchanged,
        }),
        Err(Error::Rejected(_) | Error::NotReady(_)) => Ok(RouteResponse::Rejected),
        Err(Error::Conflict(reason)) => mismatch(&reason.message).ok_or(Error::Conflict(reason)),
        Err(error) => Err(error),
    }
}

/// Parses a revision mismatch, or returns `None` for any other conflict. The current revision is
/// only available from the error message.
fn mismatch(reason: &str) -> Option<RouteResponse> {
    let (_, rest) = reason.split_once("is at revision ")?;
    let (current, _) = rest.split_once(',')?;
    Some(RouteResponse::Mismatch {
        service: SERVICE.to_owned(),
        current: current.parse().ok()?,
    })
}

fn observed(revision: u64, route: &Route) -> Routes {
    let route = text(&route.weights_by_group());
    Routes::from([(SERVICE.to_owned(), ObservedRoute { revision, route })])
}

/// Formats weights canonically, so that routes can be compared as strings.
pub(crate) fn text(weights: &BTreeMap<String, u32>) -> String {
    format!("{weights:?}")
}
