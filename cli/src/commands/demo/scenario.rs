//! The demo's script, run against a shop in which the frontend calls the cart and the cart calls
//! the catalog.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, RollbackTarget, ServiceShift, ShiftTarget, Undo};
use trimtab_admin::percent::TOTAL_BASIS_POINTS;
use trimtab_admin::rollout::RolloutKey;
use trimtab_proto::duration::to_wire;
use trimtab_proto::v1::{
    ActionKind, GroupRef, IgnoreRule, Rollout, RolloutPlan, RolloutState, SignalVerdict,
    StartRolloutRequest,
};

use super::processes::Processes;
use super::requests::{Requests, SharedRequests};
use super::screen::Screen;
use super::{CART, CATALOG, FRONTEND};
use crate::error::{CliError, ErrorReason};
use crate::output::format::format_count;
use crate::output::rollout::share;

/// Timeout for each expected event. Generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Long enough for the canary to serve a few hundred requests.
const BAKE: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Leader ID reported while the cluster has no leader.
const NO_LEADER: u64 = 0;

/// The demo's final results.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) passed: bool,
    chapters: Vec<Chapter>,
    totals: Requests,
}

#[derive(Debug, Serialize)]
struct Chapter {
    /// The expected outcome, as a sentence.
    claim: &'static str,
    passed: bool,
}

pub(super) struct Scenario<'a> {
    pub(super) processes: &'a mut Processes,
    pub(super) screen: &'a Screen,
    pub(super) requests: SharedRequests,
    /// How long to pause after each part of the demo so that the viewer can read the output. Also
    /// used as the rollout step time.
    pub(super) pause: Duration,
}

impl Scenario<'_> {
    pub(super) async fn run(mut self, requests_per_second: u32) -> Result<Report, CliError> {
        self.screen
            .headline("Starting a sample shop: frontend calls cart, which calls catalog");
        let console = self.processes.start_replicas().await?;
        self.screen
            .log(&format!("Follow along in your browser: {console}"));

        self.processes.start_shop().await?;
        self.processes
            .start_callers(FRONTEND, requests_per_second, &self.requests)
            .await?;
        sleep(self.pause).await;

        let chapters = vec![
            Chapter {
                claim: "A good release was rolled out.",
                passed: self.ship_good_release().await?,
            },
            Chapter {
                claim: "A release with a missing field was rolled back, despite returning no errors.",
                passed: self.reject_bad_responses().await?,
            },
            Chapter {
                claim: "Frontend errors were traced to a bad catalog release.",
                passed: self.trace_fault().await?,
            },
            Chapter {
                claim: "The registry lost its leader, and no requests failed.",
                passed: self.kill_leader().await?,
            },
        ];
        self.processes.finish_callers().await?;

        let totals = self.requests.snapshot();
        Ok(Report {
            passed: totals.lost == 0 && chapters.iter().all(|chapter| chapter.passed),
            chapters,
            totals,
        })
    }

    /// Returns whether a good release is rolled out completely.
    async fn ship_good_release(&mut self) -> Result<bool, CliError> {
        self.screen
            .headline("1. Rolling out frontend v2, a good release");
        self.processes
            .start_servers(FRONTEND, "v2", &["--calls", CART])
            .await?;
        Ok(self.roll_out("v2").await?.state() == RolloutState::Completed)
    }

    /// Returns whether a release that omits a field is rolled back for that reason.
    async fn reject_bad_responses(&mut self) -> Result<bool, CliError> {
        self.screen
            .headline("2. Rolling out frontend v3, which returns OK but omits a field");
        self.processes
            .start_servers(FRONTEND, "v3", &["--calls", CART, "--no-title", "100%"])
            .await?;
        let rollout = self.roll_out("v3").await?;
        let has_bad_responses = rollout
            .targets
            .iter()
            .flat_map(|target| &target.analysis)
            .flat_map(|analysis| &analysis.signals)
            .any(|signal| signal.name == "responses" && signal.verdict() == SignalVerdict::Fail);
        Ok(rollout.state() == RolloutState::RolledBack && has_bad_responses)
    }

    /// Returns whether a faulty dependency's alarm suggests the rollback that fixes it.
    async fn trace_fault(&mut self) -> Result<bool, CliError> {
        self.screen
            .headline("3. An operator switches to catalog v2, which has a 70% error rate");
        self.processes
            .start_servers(CATALOG, "v2", &["--fail", "70%"])
            .await?;
        let admin = self.admin()?;
        let switch = ServiceShift::new(CATALOG, ShiftTarget::SwitchTo("v2".to_owned()));
        admin.shift(&[switch], &change_options()).await?;

        let alarm = poll_until("an alarm that identifies the cause", async || {
            let alarms = admin.describe(CATALOG).await?.alarms;
            Ok(alarms.into_iter().find(|alarm| {
                alarm.action.is_some() && alarm.affected.iter().any(|name| name == FRONTEND)
            }))
        })
        .await?;

        let affected = alarm.affected.join(" and ");
        self.screen
            .log(&format!("Alarm: {}, affecting {affected}.", alarm.message));
        if let Some(action) = &alarm.action {
            if !alarm.advice.is_empty() {
                self.screen.log(&format!("{}:", alarm.advice));
            }
            self.screen.log(&action.command);
        }
        sleep(self.pause).await;

        let Some(action) = alarm
            .action
            .filter(|action| action.kind() == ActionKind::Rollback)
        else {
            return Ok(false);
        };
        self.screen.log("The operator runs the suggested command.");
        let target = RollbackTarget::new(&action.service, Undo::Group(action.target));
        admin.rollback(&[target], &change_options()).await?;
        self.wait_for_recovery().await?;
        sleep(self.pause).await;
        Ok(true)
    }

    /// Returns whether every request succeeds while the registry loses its leader.
    async fn kill_leader(&mut self) -> Result<bool, CliError> {
        self.screen.headline("4. Killing the registry's leader");
        let admin = self.admin()?;
        let before = self.requests.snapshot();
        let leader = admin.cluster_status().await?.leader_id;
        self.processes.kill_replica(leader).await?;

        let new_leader = poll_until("a new leader", async || {
            let new_leader = admin.cluster_status().await?.leader_id;
            let has_new_leader = new_leader != NO_LEADER && new_leader != leader;
            Ok(has_new_leader.then_some(new_leader))
        })
        .await?;
        sleep(self.pause).await;

        let after = self.requests.snapshot();
        let requests = after.total() - before.total();
        let failed = after.failed() - before.failed();
        self.screen.log(&format!(
            "Replica {new_leader} took over from replica {leader}, and {failed} of {} requests failed.",
            format_count(requests)
        ));
        Ok(requests > 0 && failed == 0)
    }

    /// Rolls out a frontend release, with steps shortened from minutes to seconds.
    async fn roll_out(&self, group: &str) -> Result<Rollout, CliError> {
        let start = StartRolloutRequest {
            canaries: vec![GroupRef {
                service: FRONTEND.to_owned(),
                group: group.to_owned(),
            }],
            plan: Some(RolloutPlan {
                steps_basis_points: vec![
                    TOTAL_BASIS_POINTS / 10,
                    TOTAL_BASIS_POINTS / 4,
                    TOTAL_BASIS_POINTS / 2,
                ],
                step_time: Some(to_wire(self.pause)),
                bake: Some(to_wire(BAKE)),
                // Latency is noisy because all processes share one machine, and the noise could
                // roll back a good release. Ignore the signals that depend on latency.
                ignore: ["latency", "in-flight", "service"]
                    .map(IgnoreRule::new)
                    .into(),
                ..RolloutPlan::default()
            }),
            ..StartRolloutRequest::default()
        };

        let admin = self.admin()?;
        let started = admin.start_rollout(&start, &change_options()).await?;
        let key = RolloutKey::Id(started.rollout().id);

        let mut shown_step = None;
        let rollout = poll_until("the rollout to finish", async || {
            let rollout = admin.rollout(&key).await?.rollout().clone();
            if rollout.has_ended() {
                return Ok(Some(rollout));
            }

            if shown_step != rollout.step
                && let Some(share) = share(&rollout)
            {
                self.screen
                    .log(&format!("{group} is receiving {share} of traffic."));
                shown_step = rollout.step;
            }
            Ok(None)
        })
        .await?;

        let reason = rollout
            .status()
            .reasons
            .first()
            .map(String::as_str)
            .unwrap_or_default();
        let outcome = if rollout.state() == RolloutState::Completed {
            "passed canary analysis and now receives 100% of traffic".to_owned()
        } else {
            format!("was rolled back: {reason}")
        };
        self.screen.log(&format!("{group} {outcome}."));
        sleep(self.pause).await;
        Ok(rollout)
    }

    async fn wait_for_recovery(&self) -> Result<(), CliError> {
        poll_until("the errors to stop", async || {
            let before = self.requests.snapshot();
            sleep(Duration::from_secs(1)).await;
            let after = self.requests.snapshot();
            let has_new_requests = after.total() > before.total();
            let has_new_failures = after.failed() != before.failed();
            Ok((has_new_requests && !has_new_failures).then_some(()))
        })
        .await
    }

    fn admin(&self) -> Result<AdminClient, CliError> {
        Ok(AdminClient::new(self.processes.registry()?).with_timeout(TIMEOUT))
    }
}

impl Report {
    pub(super) fn text(&self) -> String {
        let lines: String = self
            .chapters
            .iter()
            .map(|chapter| {
                format!(
                    "{} {}\n",
                    if chapter.passed {
                        "√"
                    } else {
                        "× Expected:"
                    },
                    chapter.claim
                )
            })
            .collect();
        let lost = match self.totals.lost {
            0 => String::new(),
            lost => format!(
                "× {lost} requests got no response: {}\n",
                self.totals.reasons.join("; ")
            ),
        };
        format!("\n{lines}{lost}\nTo try the commands yourself: trimtab demo --keep-running\n")
    }
}

fn change_options() -> ChangeOptions {
    let mut options = ChangeOptions::default();
    options.actor = "trimtab demo".into();
    options
}

/// Calls `poll` until it returns a value, failing after [`TIMEOUT`].
///
/// `description` names the awaited event in the timeout error.
async fn poll_until<T>(
    description: &str,
    mut poll: impl AsyncFnMut() -> Result<Option<T>, CliError>,
) -> Result<T, CliError> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(value) = poll().await? {
            return Ok(value);
        }
        sleep(POLL_INTERVAL).await;
    }

    let message = format!(
        "timed out after {TIMEOUT:.0?} waiting for {description}; this machine may be overloaded"
    );
    Err(CliError::new(ErrorReason::Failed, message)
        .hint("retry with less traffic: trimtab demo --requests-per-second 60"))
}
