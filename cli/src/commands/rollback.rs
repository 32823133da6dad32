//! `trimtab rollback`: takes all traffic from a release, or undoes other changes of a route.

use clap::Args;
use trimtab_admin::change::{ChangeOptions, RollbackTarget, Undo};

use crate::args::{ChangeArgs, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::route::{in_flight_notes, route_line};
use crate::replaced;

pub(crate) const EXAMPLES: &str = "\
Takes all calls from one group, and gives all groups the weights that they had before. If other
groups were changed since, they keep their proportions instead. The policy stays. Without GROUP, the
command takes back the group that the last canary, shift or switch raised from 0%. It is safe to
repeat. A release that got its first weight later gets no more calls without --force.

The group is then rolled back: its rules are removed, it gets no fallback calls, and canary, shift,
switch and rules refuse it without --retry. So does `rollout start`. --step and --to mark no group.
--to also undoes a rollback that was a mistake, but the rules of the group do not return.

A rollback of the canary of a rollout aborts that rollout, for all of its services. Any other
rollback takes the rollout over: it ends, and the weights are those of the rollback.

If it is not clear which group is meant, nothing changes. The command prints the commands to choose
from, and ends with exit code 1. If no instance of the earlier groups is ready or suspect, nothing
changes, and the exit code is 3. --force overrules this.

Examples:
  trimtab rollback catalog --reason 'errors in v42'
  trimtab rollback catalog v42                this release, even if there is a newer one
  trimtab rollback catalog=v42 cart=v17       several services at one revision, all or none
  trimtab rollback catalog --step             undo only the last change, such as one step
  trimtab rollback catalog --to 8790          the route that took effect at 8790
  trimtab rollback catalog --dry-run          show what would happen";

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    /// SERVICE, SERVICE GROUP, or SERVICE=GROUP for each of several services
    #[arg(required = true, value_name = "SERVICE [GROUP] | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// Undo only the last change of the route. Repeat it to undo the change before
    #[arg(long, conflicts_with = "to")]
    step: bool,

    /// Restore the route that took effect at this revision; see `trimtab history`
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &RollbackArgs, context: &Context) -> Result<(), CliError> {
    let mut targets = targets(args)?;
    let services: Vec<String> = targets
        .iter()
        .map(|target| target.service.clone())
        .collect();

    let names: Vec<&str> = services.iter().map(String::as_str).collect();
    let expected = args.change.expected_revisions(&names)?;
    for (target, expected) in targets.iter_mut().zip(expected) {
        target.expected_route_revision = expected;
    }

    let send = async |options: &ChangeOptions| {
        let outcome = context.admin.rollback(&targets, options).await?;
        for change in &outcome.changes {
            let verb = if outcome.dry_run { "would go" } else { "go" };
            let route = route_line(change.after());
            let note = format!("the calls to {} {verb} to {route}", change.service);
            context.output.note(&note);
        }
        Ok(outcome)
    };
    let result = change::routes(context, &args.change, &services, send).await;

    // Open calls are also reported after a wait that has timed out, because a caller that hangs
    // has the most of them.
    let is_applied = match &result {
        Ok(()) => true,
        Err(error) => error.reason() == ErrorReason::WaitTimeout,
    };
    if is_applied && args.change.should_wait() {
        warn_in_flight_requests(context, &services).await;
    }
    result
}

/// Warns of calls that are still open to groups without weight. The rollback is already made, so
/// it is no error if the registry does not answer in time.
async fn warn_in_flight_requests(context: &Context, services: &[String]) {
    let admin = context
        .for_next_change()
        .admin
        .with_timeout(replaced::CHECK_TIMEOUT);
    for service in services {
        if let Ok(status) = admin.describe(service).await {
            for note in in_flight_notes(&status) {
                context.output.warn(&note);
            }
        }
    }
}

fn targets(args: &RollbackArgs) -> Result<Vec<RollbackTarget>, CliError> {
    let undo = match (args.step, args.to) {
        (true, _) => Some(Undo::LastChange),
        (false, Some(revision)) => Some(Undo::Since(revision)),
        (false, None) => None,
    };

    match (args.targets.as_slice(), undo) {
        ([service], undo) if !service.contains('=') => {
            let undo = undo.unwrap_or(Undo::LastGroup);
            Ok(vec![RollbackTarget::new(service, undo)])
        }
        (_, Some(_)) => {
            let message = "with --step or --to, name one service and no group";
            Err(CliError::new(ErrorReason::Usage, message))
        }
        (operands, None) => Ok(service_groups(operands)?
            .into_iter()
            .map(|(service, group)| RollbackTarget::new(service, Undo::Group(group.to_owned())))
            .collect()),
    }
}
