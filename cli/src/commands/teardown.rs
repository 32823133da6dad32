//! `trimtab teardown`: shuts down a release that gets no more calls.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use trimtab_admin::change::{ChangeOptions, Teardown};
use trimtab_client::Error;
use trimtab_proto::eureka;
use trimtab_proto::v1::{GroupState, InstanceDetail, TeardownResponse};
use trimtab_registry::plural::pluralize;

use crate::args::{ChangeArgs, duration, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::{format_count, format_duration};
use crate::output::table::Table;

/// The interval between checks whether the instances are gone.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between requests while the group is still in use.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time that must be left to repeat a request. With less time, the time limit could cut the
/// request off, and the command would not know whether the teardown was made.
const REQUEST_MARGIN: Duration = Duration::from_millis(2_500);

/// The default of `--idle-for` in the registry.
const IDLE_FOR_DEFAULT: Duration = Duration::from_secs(30);

pub(crate) const EXAMPLES: &str = "\
The instances of the group drain, deregister and exit. A rollback to the group is then impossible.
The command first waits until the group is no longer in use, and returns when the instances are
gone. Without --timeout, it waits for the group 30s longer than --idle-for.

Trimtab does not stop Kubernetes Pods. They get no new calls, and the group stays RETIRING until you
delete them. The command returns when their calls have ended, and names the Deployment to delete.
It cannot stop instances of Eureka's API either.

Refused while the group has weight or calls in flight, while a caller has not confirmed the route,
or if the group was called within --idle-for. --force overrules these checks, except the one for
weight. If the service has only this group, --force overrules that too, and ends the service.
That deletes its history, so it requires the operator role.

Also rejected while the release that replaced the group has an alarm or didn't pass its latest bake,
because a rollback would need the group. --ignore-alarms overrules only this check. A bake that is
still running or held has to end first.

--replaced-by succeeds if there is nothing left to tear down. It skips, with a warning, a group with
a self-registered process that started after the switch, because that may be the next build.

For long streams, use --end-streams-after 10m instead of --force. The group then gets no new calls.
Its instances are told to stop when their last call has ended, after 10 minutes at the latest. Their
own grace period follows. You may interrupt the command: the registry does the work.
`trimtab status` shows the calls in flight. To change the time, repeat the command with another one.

Examples:
  trimtab teardown catalog v41
  trimtab teardown catalog --replaced-by v42
  trimtab teardown catalog v41 --idle-for 5m
  trimtab teardown catalog v41 --end-streams-after 10m
  trimtab teardown catalog v41 --timeout 2m --reason 'v42 works well'";

#[derive(Debug, Args)]
pub(crate) struct TeardownArgs {
    /// The service
    service: String,

    /// The group to tear down
    #[arg(required_unless_present = "replaced_by")]
    group: Option<String>,

    /// Tear down the releases that this group replaced. It must have all traffic
    #[arg(long, value_name = "GROUP", conflicts_with = "group")]
    replaced_by: Option<String>,

    /// Required time without calls to the group [default: 30s, or 0s with --end-streams-after]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    idle_for: Option<Duration>,

    /// Accept calls in flight. The instances stop when these calls have ended, or after this time
    #[arg(long, value_parser = positive_duration, value_name = "DURATION")]
    end_streams_after: Option<Duration>,

    /// Tear it down although the release that has replaced it has an alarm, or didn't pass its bake
    #[arg(long)]
    ignore_alarms: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

/// The state of the group's instances when the wait ended.
#[derive(Debug, Serialize)]
struct Retirement {
    complete: bool,
    elapsed_ms: f64,
    in_flight: u64,
    remaining: Vec<InstanceDetail>,
}

pub(crate) async fn run(args: &TeardownArgs, context: &Context) -> Result<(), CliError> {
    let group = args.group.as_ref().or(args.replaced_by.as_ref());
    let request = Teardown {
        service: args.service.clone(),
        group: group.cloned().unwrap_or_default(),
        predecessors: args.replaced_by.is_some(),
        idle_for: args.idle_for,
        end_streams_after: args.end_streams_after,
        ignore_alarms: args.ignore_alarms,
        expected_route_revision: args.change.expected_revision(&args.service)?,
    };

    let started = Instant::now();
    let mut waited = Duration::ZERO;
    let send = async |options: &ChangeOptions| {
        let outcome = send_when_unused(args, context, &request, options).await;
        context.output.clear_progress();
        waited = started.elapsed();
        outcome
    };
    let submitted = change::submit(context, &args.change, send, |outcome| {
        summary(args, outcome)
    })
    .await?;

    let groups = &submitted.outcome.groups;
    if !submitted.should_wait || groups.is_empty() {
        return Ok(());
    }
    let retirement = wait_for_retirement(args, groups, context, submitted.sent_at, waited).await?;
    retirement.finish(&groups.join(" + "), context)
}

/// Sends the teardown. If the command waits, it repeats the request while the group is still in
/// use.
async fn send_when_unused(
    args: &TeardownArgs,
    context: &Context,
    request: &Teardown,
    options: &ChangeOptions,
) -> Result<TeardownResponse, Error> {
    let should_wait = args.change.should_wait();
    let mut extra_wait = args.idle_for.unwrap_or(IDLE_FOR_DEFAULT);
    let mut is_first_rejection = true;

    loop {
        let reason = match context.admin.teardown(request, options).await {
            Err(Error::NotReady(reason)) => reason,
            result => return result,
        };
        if !should_wait
            || context.remaining_wait_with_extra(extra_wait) < RETRY_INTERVAL + REQUEST_MARGIN
        {
            return Err(Error::NotReady(reason));
        }

        if is_first_rejection {
            is_first_rejection = false;
            context.output.log_progress(&format!("waiting: {reason}"));
            extra_wait =
                extra_wait.saturating_add(slowest_confirmation(context, &args.service).await);
        }
        context.output.progress("the old release is still in use");
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the longest time that a third-party caller of the service can need to confirm a route.
async fn slowest_confirmation(context: &Context, service: &str) -> Duration {
    // The result only extends a wait, so an error counts as no extra time.
    let status = context.admin.describe(service).await.unwrap_or_default();
    let seconds = status
        .third_party_callers
        .iter()
        .filter_map(|caller| caller.profile)
        .map(|profile| profile.confirms_within_seconds)
        .max();
    Duration::from_secs(seconds.unwrap_or_default().into())
}

/// Waits until the registry has deleted the group, or only Pods and Eureka instances without calls
/// are left. Waits at most for the time limit of the command. `waited` is the time until the
/// registry accepted the teardown.
async fn wait_for_retirement(
    args: &TeardownArgs,
    groups: &[String],
    context: &Context,
    sent_at: Instant,
    waited: Duration,
) -> Result<Retirement, CliError> {
    let mut remaining = Vec::new();
    let mut complete = false;
    let mut in_flight = 0;
    let extra_wait = waited.saturating_add(args.end_streams_after.unwrap_or_default());
    let time_left = || context.remaining_wait_with_extra(extra_wait);

    loop {
        match context.admin.describe(&args.service).await {
            // A replica without a leader may not know the group yet. Its answer is ignored, because
            // the group would seem to be gone.
            Ok(status) if status.possibly_stale => {}
            Ok(status) => {
                // A supervisor can revive a group right after it's removed.
                let mut remaining_groups = status.groups;
                remaining_groups.retain(|group| {
                    groups.contains(&group.name) && group.state() != GroupState::TornDown
                });

                let is_gone = remaining_groups.is_empty();
                let is_retiring = remaining_groups
                    .iter()
                    .all(|group| group.state() == GroupState::Retiring);
                in_flight = remaining_groups.iter().map(|group| group.in_flight).sum();
                remaining = status.instances;
                remaining.retain(|detail| {
                    remaining_groups
                        .iter()
                        .any(|group| group.name == detail.instance().group)
                });

                let has_passed = |time| sent_at.elapsed() >= waited.saturating_add(time);
                let is_unused = in_flight == 0 || args.end_streams_after.is_some_and(has_passed);
                let cannot_be_stopped = remaining
                    .iter()
                    .all(|detail| detail.origin.is_some() || is_eureka_instance(detail));
                complete = is_gone || (is_retiring && cannot_be_stopped && is_unused);
            }
            // The service was deleted with its only group.
            Err(Error::NotFound(_)) => {
                complete = true;
                remaining.clear();
            }
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
        if complete || time_left().is_zero() {
            break;
        }

        context.output.progress(&format!(
            "{} of {} still there, {} in flight, after {}",
            pluralize(remaining.len(), "instance"),
            groups.join(" + "),
            pluralize(format_count(in_flight), "call"),
            format_duration(sent_at.elapsed())
        ));
        sleep(POLL_INTERVAL.min(time_left())).await;
    }

    context.output.clear_progress();
    Ok(Retirement {
        complete,
        elapsed_ms: sent_at.elapsed().as_micros() as f64 / 1_000.0,
        in_flight,
        remaining,
    })
}

impl Retirement {
    fn finish(&self, groups: &str, context: &Context) -> Result<(), CliError> {
        let elapsed = format_duration(Duration::from_micros((self.elapsed_ms * 1_000.0) as u64));
        if self.complete {
            let text = self.success_text(groups, &elapsed);
            context.output.final_report("retirement", self, &text);
            return Ok(());
        }

        if !self.remaining.is_empty() {
            context.output.note(&remaining_table(&self.remaining));
        }
        let remaining = pluralize(self.remaining.len(), "instance");
        let message = format!("{remaining} of {groups} still there after {elapsed}");
        Err(CliError::new(ErrorReason::WaitTimeout, message)
            .hint("they continue to drain. Wait longer with --timeout")
            .report("retirement", self))
    }

    /// Says that the group is gone, or how to stop the instances that Trimtab cannot stop.
    fn success_text(&self, group: &str, elapsed: &str) -> String {
        if self.remaining.is_empty() {
            format!("{group} is gone after {elapsed}")
        } else if self.remaining.iter().any(is_eureka_instance) {
            format!(
                "{group} gets no new calls after {elapsed}. Its instances still run. Stop them yourself:\n{}",
                remaining_table(&self.remaining)
            )
        } else {
            format!(
                "{group} gets no new calls, and has {} in flight after {elapsed}. Its Pods still run. To delete them:{}",
                format_count(self.in_flight),
                delete_commands(&self.remaining)
            )
        }
    }
}

fn is_eureka_instance(detail: &InstanceDetail) -> bool {
    detail.instance().metadata.contains_key(eureka::ID_KEY)
}

/// One line for each workload of these instances.
fn delete_commands(remaining: &[InstanceDetail]) -> String {
    let mut lines = BTreeSet::new();
    for origin in remaining.iter().filter_map(|detail| detail.origin.as_ref()) {
        // An Argo Rollout must not be deleted, because it also runs the release that gets the
        // calls.
        let line = if origin.workload.starts_with("rollout/") {
            format!(
                "\n  # no command: Argo removes these Pods. Keep {}",
                origin.workload
            )
        } else {
            format!(
                "\n  kubectl delete {} --namespace {}    # source {}",
                origin.workload, origin.namespace, origin.source
            )
        };
        lines.insert(line);
    }
    lines.into_iter().collect()
}

fn summary(args: &TeardownArgs, outcome: &TeardownResponse) -> String {
    if outcome.groups.is_empty() {
        return format!("nothing to tear down in {}\n", args.service);
    }

    let verb = match (outcome.dry_run, args.end_streams_after) {
        (true, _) => "would be told",
        (false, Some(_)) => "will be told",
        (false, None) => "told",
    };
    let stopped = match outcome.instances {
        0 => String::new(),
        count => format!(": {} {verb} to stop", pluralize(count, "instance")),
    };
    let state = if outcome.dry_run {
        "can be torn down"
    } else {
        "is being torn down"
    };
    format!(
        "{} of {} {state}{stopped}, revision {}\n",
        outcome.groups.join(" + "),
        args.service,
        outcome.revision
    )
}

fn remaining_table(remaining: &[InstanceDetail]) -> String {
    let mut table = Table::new(&["STILL THERE", "ADDRESS", "STATUS"]);
    for detail in remaining {
        table.row([
            detail.instance().id.clone().into(),
            detail.instance().address.clone().into(),
            detail.instance().status().to_string().into(),
        ]);
    }
    table.render().trim_end().to_owned()
}
