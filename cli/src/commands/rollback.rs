//! `trimtab rollback`: shifts all traffic away from a release, or undoes other route changes.

use clap::Args;
use trimtab_admin::change::{ChangeOptions, RollbackTarget, Undo};

use crate::args::{ChangeArgs, EXPECT_REVISIONS_HELP, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::route::{in_flight_notes, route_line};
use crate::replaced;

pub(crate) const EXAMPLES: &str = "\
GROUP defaults to the latest deploy. The earlier weights are restored and its rollout is aborted.
The release can't be deployed again without --redeploy, and the command is safe to repeat. After a
switch or shift back to a standby release, or a rollback with --to, GROUP is required.

The rollback is rejected if the earlier releases are down, or so small that more requests would fail
than are failing now. To go back further than one deploy, use `trimtab switch`. For details, see
docs/reference/deploys.md.

Examples:
  trimtab rollback catalog --reason 'errors in v42'
  trimtab rollback catalog v42                move traffic off v42
  trimtab rollback catalog=v42 cart=v17       roll back several services atomically
  trimtab rollback catalog --to 8790          restore the route from revision 8790
  trimtab rollback catalog --dry-run          preview the rollback";

#[derive(Debug, Args)]
#[command(mut_arg("expect_revision", |arg| arg.help(EXPECT_REVISIONS_HELP)))]
pub(crate) struct RollbackArgs {
    /// A service and the release to roll back from, or one SERVICE=GROUP pair per service
    #[arg(required = true, value_name = "SERVICE [GROUP] | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// Restore the route that took effect at this revision; see `trimtab history`
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &RollbackArgs, context: &Context) -> Result<(), CliError> {
    let mut targets = parse_targets(args)?;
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
            if change
                .before
                .as_ref()
                .is_some_and(|before| before.weights == change.after().weights)
            {
                let note = format!("the weights for {} are unchanged", change.service);
                context.output.note(&note);
                continue;
            }

            let verb = if outcome.dry_run {
                "would route"
            } else {
                "routed"
            };
            let route = route_line(change.after());
            let note = format!("{verb} {} traffic to {route}", change.service);
            context.output.note(&note);
        }
        Ok(outcome)
    };
    let result = change::submit_route_change(context, &args.change, &services, send).await;

    // Report in-flight requests even if the wait for acks timed out. The cause may be a hung
    // caller, which is likely to still have requests in flight to the rolled-back group.
    let is_applied = match &result {
        Ok(()) => true,
        Err(error) => error.reason() == ErrorReason::WaitTimeout,
    };
    if is_applied && args.change.should_wait() {
        warn_in_flight_requests(context, &services).await;
    }
    result
}

/// Warns about requests still in flight to groups that have lost their weight.
///
/// Errors are ignored because the rollback has already been applied.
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

fn parse_targets(args: &RollbackArgs) -> Result<Vec<RollbackTarget>, CliError> {
    let undo = args.to.map(Undo::Since);
    match (args.targets.as_slice(), undo) {
        ([service], undo) if !service.contains('=') => {
            let undo = undo.unwrap_or(Undo::LastGroup);
            Ok(vec![RollbackTarget::new(service, undo)])
        }
        (_, Some(_)) => {
            let message = "--to takes a single service and no group";
            Err(CliError::new(ErrorReason::Usage, message))
        }
        (operands, None) => Ok(service_groups(operands)?
            .into_iter()
            .map(|(service, group)| RollbackTarget::new(service, Undo::Group(group.to_owned())))
            .collect()),
    }
}
