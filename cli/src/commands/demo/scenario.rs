//! The steps of the demo: change, confirm, measure.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, RollbackTarget, Undo};
use trimtab_proto::v1::DescribeResponse;

use super::calls::ClientCalls;
use super::processes::Processes;
use super::report::{ChangeRecord, Check, Phase, Report};
use super::screen::Screen;
use super::{OLD, SERVICE};
use crate::change::RouteOutcome;
use crate::error::{CliError, ExitCode};
use crate::output::format::format_count;
use crate::output::route::route_line;
use crate::wait;

/// The time limit of a step. It is longer than an election. It is also longer than the registry
/// waits for the callers of a lost replica.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between requests for the state of the service.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// On a slow machine, a phase continues until it has this many calls. With fewer, almost any share
/// could be chance.
const PHASE_CALLS_MIN: u64 = 200;

#[derive(Debug)]
pub(super) struct Scenario<'a> {
    pub(super) processes: &'a mut Processes,
    pub(super) screen: &'a Screen,
    pub(super) calls: ClientCalls,
    /// The time for which each route is measured.
    pub(super) phase: Duration,
    /// The intended calls a second.
    pub(super) rate: u32,
    pub(super) checks: Vec<Check>,
    phases: Vec<Phase>,
    changes: Vec<ChangeRecord>,
}

/// Returns the options of a change, with this reason for the history.
pub(super) fn options(reason: &str) -> ChangeOptions {
    ChangeOptions {
        actor: "trimtab demo".into(),
        reason: reason.into(),
        ..ChangeOptions::default()
    }
}

impl<'a> Scenario<'a> {
    pub(super) fn new(
        processes: &'a mut Processes,
        screen: &'a Screen,
        calls: ClientCalls,
        phase: Duration,
        rate: u32,
    ) -> Self {
        Self {
            processes,
            screen,
            calls,
            phase,
            rate,
            checks: Vec::new(),
            phases: Vec::new(),
            changes: Vec::new(),
        }
    }

    pub(super) fn admin(&self) -> Result<AdminClient, CliError> {
        Ok(AdminClient::new(self.processes.registry()?).with_deadline(STEP_TIMEOUT))
    }

    /// Waits until all callers watch, and measures the first route.
    pub(super) async fn begin(&mut self) -> Result<(), CliError> {
        self.until_callers_follow().await?;
        self.measure("steady").await
    }

    /// Waits until all callers use the current route.
    pub(super) async fn until_callers_follow(&self) -> Result<(), CliError> {
        let callers = self.processes.callers();
        let revision = self.admin()?.route(SERVICE).await?.route_revision;
        self.until("every caller uses the route", |status| {
            let counts = (status.callers, status.callers_confirmed);
            status.route_revision >= revision && counts == (callers, callers)
        })
        .await
    }

    /// Counts the calls of one phase under the current route.
    pub(super) async fn measure(&mut self, phase: &str) -> Result<(), CliError> {
        let current = self.admin()?.route(SERVICE).await?;
        self.calls.begin_phase();
        sleep(self.phase).await;
        self.wait_for_enough_calls().await?;
        self.phases.push(Phase {
            phase: phase.to_owned(),
            weights: current.route().weights_by_group(),
            calls: self.calls.phase(),
        });
        Ok(())
    }

    /// Continues a phase in which the machine made less than half of the intended calls.
    async fn wait_for_enough_calls(&self) -> Result<(), CliError> {
        let ended = || self.calls.phase().total();
        let half = (u64::from(self.rate) * self.phase.as_secs()).div_ceil(2);
        if ended() >= half {
            return Ok(());
        }
        let too_slow = format!(
            "this machine is too slow or too busy for {} calls a second",
            format_count(self.rate.into())
        );
        self.screen
            .say(&format!("{too_slow}; this phase has fewer"));
        let deadline = Instant::now() + STEP_TIMEOUT;
        while ended() < half.min(PHASE_CALLS_MIN) {
            if Instant::now() >= deadline {
                let message = format!(
                    "only {} calls ended in {:.0?}, too few to check the shares: {too_slow}",
                    ended(),
                    self.phase + STEP_TIMEOUT
                );
                let lower = (self.rate / 10).max(4);
                let error = CliError::new(ExitCode::Failed, message);
                return Err(error.hint(format!("trimtab demo --calls-per-second {lower}")));
            }
            sleep(LOOK_INTERVAL).await;
        }
        Ok(())
    }

    /// Takes all calls from a release, and measures the new route.
    pub(super) async fn roll_back(&mut self, release: &str) -> Result<(), CliError> {
        let what = format!("rollback of {release}");
        self.screen.headline(&what);
        let sent = Instant::now();
        let target = [RollbackTarget::new(
            SERVICE,
            Undo::Group(release.to_owned()),
        )];
        // The calls of the old release go to a newer one.
        let options = ChangeOptions {
            force: release == OLD,
            ..options(&what)
        };
        let outcome = self.admin()?.rollback(&target, &options).await?;
        self.confirm(&what, &outcome, sent).await?;
        self.measure(&what).await
    }

    /// Waits until every caller uses a change.
    pub(super) async fn confirm(
        &mut self,
        what: &str,
        outcome: &impl RouteOutcome,
        sent: Instant,
    ) -> Result<(), CliError> {
        let Some(change) = outcome.changes().first() else {
            let message = format!("{what}: nothing was changed");
            return Err(CliError::new(ExitCode::Failed, message));
        };
        let services = [SERVICE.to_owned()];
        let (revision, until) = (outcome.revision(), sent + STEP_TIMEOUT);
        let acks =
            wait::collect(&self.admin()?, &services, revision, sent, |_| until, |_| ()).await?;
        let route = route_line(change.after());
        self.screen.say(&format!("{route}: {}", acks.sentence()));
        self.changes.push(ChangeRecord {
            change: what.to_owned(),
            revision,
            confirmed: acks.progress.confirmed,
            followed_ms: acks.followed_ms,
        });
        Ok(())
    }

    /// Requests the state of the service until `condition` is true.
    pub(super) async fn until(
        &self,
        what: &str,
        condition: impl Fn(&DescribeResponse) -> bool,
    ) -> Result<(), CliError> {
        let (admin, deadline) = (self.admin()?, Instant::now() + STEP_TIMEOUT);
        loop {
            if condition(&admin.describe(SERVICE).await?) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format!("not within {STEP_TIMEOUT:.0?}: {what}");
                return Err(CliError::new(ExitCode::Failed, message));
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Ends the callers, and creates the report from all calls.
    pub(super) async fn finish(self) -> Result<Report, CliError> {
        let callers = self.processes.callers();
        self.processes.finish_callers().await?;
        let totals = self.calls.all();
        let (phases, changes) = (self.phases, self.changes);
        Ok(Report::new(phases, totals, changes, self.checks, callers))
    }
}
