//! Runs a rollout with short steps, and prints what it does.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trimtab_admin::percent::WHOLE;
use trimtab_admin::rollout::{Plan, RolloutKey, Start};
use trimtab_proto::v1::{GroupRef, Rollout};

use super::scenario::{LOOK_INTERVAL, Scenario, options};
use super::{PHASE, SERVICE};
use crate::error::{CliError, ExitCode};
use crate::output::format::format_seconds;
use crate::output::rollout::{has_ended, sentence};

/// A rollout may take this long, plus the time of `CALLS_MAX` calls at the intended rate.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Several times the calls that all steps need.
const CALLS_MAX: u32 = 10_000;

/// Starts a rollout of a release. Returns it when it has ended and every caller has its last route.
pub(super) async fn run(scenario: &mut Scenario<'_>, release: &str) -> Result<Rollout, CliError> {
    let start = Start {
        canaries: vec![GroupRef {
            service: SERVICE.to_owned(),
            group: release.to_owned(),
        }],
        plan: plan(scenario.phase),
        replace: false,
    };
    let (admin, options) = (scenario.admin()?, options(&format!("ship {release}")));
    let started = admin.start_rollout(&start, &options).await?;
    let key = RolloutKey::Id(started.rollout().id);
    let limit = TIMEOUT + Duration::from_secs((CALLS_MAX / scenario.rate).into());
    let (deadline, mut shown) = (Instant::now() + limit, None);
    loop {
        let rollout = admin.rollout(&key).await?.rollout().clone();
        let position = Some((rollout.step, rollout.state()));
        if shown != position {
            scenario.screen.say(&sentence(&rollout));
            shown = position;
        }
        if has_ended(&rollout) {
            scenario.until_callers_follow().await?;
            return Ok(rollout);
        }
        if Instant::now() >= deadline {
            let (limit, state) = (format_seconds(limit), sentence(&rollout));
            let message = format!("the rollout has not ended within {limit}: {state}");
            return Err(CliError::new(ExitCode::Failed, message));
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// The default steps in seconds instead of minutes. With short phases, only the bake.
fn plan(phase: Duration) -> Plan {
    let is_fast = phase < PHASE;
    Plan {
        steps_basis_points: if is_fast { vec![WHOLE / 2] } else { Vec::new() },
        step_time: Some(Duration::from_secs(if is_fast { 1 } else { 3 })),
        bake: Some(phase * 2),
        // All processes compete for the cores of one machine, and these signals compare latencies.
        ignore: ["latency", "open-calls", "service"]
            .map(str::to_owned)
            .into(),
        ..Plan::default()
    }
}
