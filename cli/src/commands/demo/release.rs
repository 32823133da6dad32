//! Ships a release, rolls back a broken release, and kills the leader during a change.

use tokio::time::{Instant, sleep};
use trimtab_admin::change::{CanaryShare, ServiceShift, ShiftTarget, Teardown};
use trimtab_client::Error;
use trimtab_proto::v1::{Alarm, AlarmKind};

use super::report::{Check, Report};
use super::scenario::{LOOK_INTERVAL, STEP_TIMEOUT, Scenario, options};
use super::{BROKEN, NEW, OLD, SERVICE};
use crate::error::{CliError, ExitCode};
use crate::output::format::format_duration;
use crate::output::percent::WHOLE;

/// The number of instances of a release that can take all calls.
const INSTANCES: usize = 4;

pub(super) async fn run(mut scenario: Scenario<'_>) -> Result<Report, CliError> {
    scenario
        .screen
        .headline("three replicas, and v1 with all calls");
    scenario.processes.start_replicas().await?;
    scenario.processes.start_servers(OLD, INSTANCES).await?;
    let calls = scenario.clients[0].clone();
    scenario
        .processes
        .start_callers(scenario.rate, &calls)
        .await?;
    scenario.begin().await?;

    scenario.processes.start_servers(NEW, 1).await?;
    scenario.shift("canary of v2", canary(NEW)).await?;
    scenario.processes.start_servers(NEW, INSTANCES - 1).await?;
    scenario.measure("all of v2 started").await?;
    let switch = ShiftTarget::SwitchTo(NEW.into());
    scenario.shift("switch to v2", switch).await?;

    take_back_broken_release(&mut scenario).await?;
    kill_leader(&mut scenario).await?;
    scenario.roll_back(OLD).await?;
    for (release, instances) in [(OLD, INSTANCES), (BROKEN, 1)] {
        tear_down(&mut scenario, release, instances).await?;
    }
    scenario.finish().await
}

fn canary(release: &str) -> ShiftTarget {
    ShiftTarget::Canary {
        group: release.to_owned(),
        share: CanaryShare::Even,
    }
}

async fn take_back_broken_release(scenario: &mut Scenario<'_>) -> Result<(), CliError> {
    let before = scenario.admin()?.route(SERVICE).await?;
    scenario.processes.start_servers(BROKEN, 1).await?;
    scenario
        .shift("canary of v3, which is broken", canary(BROKEN))
        .await?;
    let is_noticed =
        |alarm: &Alarm| alarm.kind() == AlarmKind::ReleaseFails && alarm.group == BROKEN;
    let status = scenario
        .until("status has an alarm about v3", |status| {
            status.alarms.iter().any(is_noticed)
        })
        .await?;
    let alarm = status.alarms.into_iter().find(is_noticed);
    let cause = alarm.unwrap_or_default().message;
    let restored = scenario.roll_back(BROKEN).await? == *before.route();
    scenario.checks.push(Check::new(
        "status names the broken release, and a rollback restores the route",
        restored,
        cause,
    ));
    Ok(())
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
    scenario.confirm(what, &shifted?, sent).await?;
    scenario.measure(what).await?;
    scenario.processes.restart_replica(leader).await
}

/// Tears a release down. Its instances drain and end by themselves.
async fn tear_down(
    scenario: &mut Scenario<'_>,
    release: &str,
    instances: usize,
) -> Result<(), CliError> {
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
        ended == instances,
        format!("{ended} of {instances} instances"),
    ));
    Ok(())
}
