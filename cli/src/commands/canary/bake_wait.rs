//! Waits for the last release's bake at 100%, which a new deploy can't interrupt.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use trimtab_admin::percent::TOTAL_BASIS_POINTS;
use trimtab_client::registry::DEFAULT_TIMEOUT;
use trimtab_proto::v1::{ActionKind, DescribeResponse, Rollout, RolloutState};

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::format_seconds;
use crate::output::heartbeat;
use crate::output::rollout::{description, is_bake};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A wait for one release's bake, in order to deploy another.
#[derive(Debug)]
pub(super) struct BakeWait {
    service: String,
    baked: String,
    next: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Running,
    Ended,
    /// The bake is held or paused.
    Halted,
    /// Another deploy has started.
    Overtaken,
}

impl BakeWait {
    /// Announces the wait, or returns `None` if no running bake is in the way of `next`.
    pub(super) async fn start(context: &Context, service: &str, next: &str) -> Option<Self> {
        let status = context.admin.describe(service).await.ok()?;
        let wait = Self {
            service: service.to_owned(),
            baked: status.deploy.as_ref()?.group.clone(),
            next: next.to_owned(),
        };
        if wait.baked == next || wait.progress(&status) != Progress::Running {
            return None;
        }

        context
            .output
            .log_progress(&announcement(status.rollout.as_ref()?));
        Some(wait)
    }

    /// Waits for the bake to end, and returns the route revision as of then.
    pub(super) async fn until_ended(&self, context: &Context) -> Result<u64, CliError> {
        let Self { service, baked, .. } = self;
        heartbeat::set_status(&format!("{service} {baked} is being baked"));

        let result = match context.timeout() {
            None => self.poll(context).await,
            Some(limit) => timeout(context.remaining_wait(), self.poll(context))
                .await
                .unwrap_or_else(|_| {
                    Err(self.give_up(&format!("timed out after {}", format_seconds(limit))))
                }),
        };
        heartbeat::set_status("");
        result
    }

    async fn poll(&self, context: &Context) -> Result<u64, CliError> {
        let admin = context.admin.clone().with_timeout(DEFAULT_TIMEOUT);
        loop {
            sleep(POLL_INTERVAL).await;
            let status = match admin.describe(&self.service).await {
                Ok(status) if !status.possibly_stale => status,
                Err(error) if !error.is_transient() => return Err(error.into()),
                // The bake outlasts a registry outage, and so does the wait.
                _ => continue,
            };

            match self.progress(&status) {
                Progress::Running => {}
                Progress::Ended => return Ok(status.route_revision),
                Progress::Halted => return Err(self.give_up("it's held or paused")),
                Progress::Overtaken => return Err(self.give_up("another deploy started first")),
            }
        }
    }

    fn progress(&self, status: &DescribeResponse) -> Progress {
        // A second job for the same release can't ship anything out of order.
        let is_expected = |group: &str| group == self.baked || group == self.next;
        if !status
            .deploy
            .as_ref()
            .is_some_and(|deploy| is_expected(&deploy.group))
        {
            return Progress::Overtaken;
        }

        let Some(live) = status
            .rollout
            .as_ref()
            .filter(|rollout| !rollout.has_ended())
        else {
            return Progress::Ended;
        };
        let analyzes = |group: &str| live.targets.iter().any(|target| target.canary == group);
        let is_at_all_traffic = live.plan().steps_basis_points.last() == Some(&TOTAL_BASIS_POINTS);
        if analyzes(&self.next) {
            Progress::Ended
        } else if !(analyzes(&self.baked) && is_bake(live) && is_at_all_traffic) {
            Progress::Overtaken
        } else if matches!(live.state(), RolloutState::Held | RolloutState::Paused) {
            Progress::Halted
        } else {
            Progress::Running
        }
    }

    fn give_up(&self, reason: &str) -> CliError {
        let Self {
            service,
            baked,
            next,
        } = self;
        let message = format!(
            "stopped waiting for the bake of {service} {baked}: {reason}. {next} wasn't deployed"
        );
        CliError::new(ErrorReason::NotReady, message)
            .hint(format!("to see what to do: trimtab status {service}"))
    }
}

/// Says what the command is waiting for, and which of the bake's actions would end the wait.
fn announcement(bake: &Rollout) -> String {
    let actions = bake.status().actions.iter();
    let commands: Vec<_> = actions
        .filter_map(|suggested| suggested.action.as_ref())
        .filter(|action| matches!(action.kind(), ActionKind::Promote | ActionKind::Rollback))
        .map(|action| format!("`{action}`"))
        .collect();

    let mut text = format!("waiting for a bake to end: {}", description(bake));
    if !commands.is_empty() {
        text += &format!(". To skip the wait: {}", commands.join(" or "));
    }
    text
}
