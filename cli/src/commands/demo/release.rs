//! Ships a good release and refuses a broken one by rollouts. Then it kills the leader during a
//! change.

use tokio::time::{Instant, sleep};
use trimtab_admin::change::{ServiceShift, ShiftTarget, Teardown};
use trimtab_admin::percent::WHOLE;
use trimtab_client::Error;
use trimtab_proto::v1::{RolloutCause, RolloutState};

use super::report::{Check, Report};
use super::scenario::{LOOK_INTERVAL, STEP_TIMEOUT, Scenario, options};
use super::{BROKEN, INSTANCES, NEW, OLD, SERVICE, rollout};
use crate::error::{CliError, ExitCode};
use crate::output::format::format_duration;
use crate::output::rollout::summary;

pub(super) async fn run(mut scenario: Scenario<'_>) -> Result<Report, CliError> {
    scenario
        .screen
        .headline("three replicas, and v1 with all calls");
    let console = scenario.processes.start_replicas().await?;
    scenario
        .screen
        .say(&format!("watch it in a browser: {console}"));
    scenario.processes.start_servers(OLD, INSTANCES).await?;
    let calls = scenario.calls.clone();
    scenario
        .processes
        .start_callers(scenario.rate, &calls)
        .await?;
    scenario.begin().await?;

    ship_good_release(&mut scenario).await?;
    refuse_broken_release(&mut scenario).await?;
    kill_leader(&mut scenario).await?;
    scenario.roll_back(OLD).await?;
    for release in [OLD, BROKEN] {
        tear_down(&mut scenario, release).await?;
    }
    scenario.finish().await
}

async fn ship_good_release(scenario: &mut Scenario<'_>) -> Result<(), CliError> {
    scenario.screen.headline("rollout of v2");
    scenario.processes.start_servers(NEW, INSTANCES).await?;
    let rollout = rollout::run(scenario, NEW).await?;
    scenario.checks.push(Check::new(
        "a rollout ships the good release",
        rollout.state() == RolloutState::Done,
        summary(&rollout),
    ));
    scenario.measure("after the rollout of v2").await
}

async fn refuse_broken_release(scenario: &mut Scenario<'_>) -> Result<(), CliError> {
    scenario.screen.headline("rollout of v3, which is broken");
    let admin = scenario.admin()?;
    let before = admin.route(SERVICE).await?;
    scenario.processes.start_servers(BROKEN, INSTANCES).await?;
    let rollout = rollout::run(scenario, BROKEN).await?;
    let end = (rollout.state(), rollout.cause());
    let is_restored = admin.route(SERVICE).await?.route() == before.route();
    scenario.checks.push(Check::new(
        "a rollout takes the broken release back, and restores the route",
        end == (RolloutState::RolledBack, RolloutCause::Analysis) && is_restored,
        summary(&rollout),
    ));
    scenario.measure("after the rollout of v3").await
}

/// Kills the leader with SIGKILL during a shift.
async fn kill_leader(scenario: &mut Scenario<'_>) -> Result<(), CliError> {
    let what = "shift while the leader is killed";
    scenario.screen.headline(what);
    let admin = scenario.admin()?;
    let leader = admin.cluster_status().await?.leader_id;
    if leader == 0 {
        return Err(CliError::new(ExitCode::Failed, "no replica leads"));
    }
    let weights = [
        (OLD.to_owned(), WHOLE / 10),
        (NEW.to_owned(), WHOLE / 10 * 9),
    ];
    let shift = [ServiceShift::new(
        SERVICE,
        ShiftTarget::Weights(weights.into()),
    )];
    let (options, sent) = (options(what), Instant::now());
    // `join!` polls the shift first, so the shift has been sent when the leader dies.
    let (shifted, killed) = tokio::join!(
        admin.shift(&shift, &options),
        scenario.processes.kill_replica(leader)
    );
    killed?;
    let took = format_duration(sent.elapsed());
    scenario.checks.push(Check::new(
        "a change gets through while the leader is killed",
        shifted.is_ok(),
        format!("replica {leader} was killed; the answer came after {took}"),
    ));
    // The registry waits for callers after the loss of a replica, and after its start. So one wait
    // covers both.
    scenario.processes.restart_replica(leader).await?;
    scenario.confirm(what, &shifted?, sent).await?;
    scenario.measure(what).await
}

/// Tears a release down. Its instances drain and end by themselves.
async fn tear_down(scenario: &mut Scenario<'_>, release: &str) -> Result<(), CliError> {
    let what = format!("teardown of {release}");
    scenario.screen.headline(&what);
    let teardown = Teardown {
        service: SERVICE.to_owned(),
        group: release.to_owned(),
        quiet: Some(scenario.phase / 2),
        end_streams_after: None,
        expected_route_revision: None,
    };
    let (admin, deadline) = (scenario.admin()?, Instant::now() + STEP_TIMEOUT);
    loop {
        match admin.teardown(&teardown, &options(&what)).await {
            Ok(_) => break,
            // The registry refuses it if the last call was too recent.
            Err(Error::NotReady(_)) if Instant::now() < deadline => sleep(LOOK_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
    let ended = scenario
        .processes
        .servers_ended(release, STEP_TIMEOUT)
        .await;
    let is_gone = format!("{release} is gone");
    scenario
        .until(&is_gone, |status| status.group(release).is_none())
        .await?;
    scenario.checks.push(Check::new(
        &format!("after its teardown {release} drains and ends by itself"),
        ended == INSTANCES,
        format!("{ended} of {INSTANCES} instances"),
    ));
    Ok(())
}
