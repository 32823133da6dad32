//! The flow shared by commands that change a service: submit, print the result, wait for acks.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde::Serialize;
use tokio::time::Instant;
use trimtab_admin::change::{ChangeOptions, ServiceShift};
use trimtab_admin::percent::Percent;
use trimtab_client::Error;
use trimtab_proto::v1::{
    RollbackResponse, Route, RouteChange, SetDrainResponse, ShiftResponse, TeardownResponse,
};

use crate::args::ChangeArgs;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table::{Cell, DIM, GOOD, NOTICE, Table};
use crate::output::{route, rules};
use crate::replaced;
use crate::wait;

/// Note printed after a dry run.
pub(crate) const DRY_RUN: &str = "dry run: nothing was changed";

/// Maximum read-modify-write attempts when a route edit conflicts with concurrent changes.
const ATTEMPTS_MAX: u32 = 10;

/// Fields common to every change response.
pub(crate) trait Outcome: Serialize {
    fn revision(&self) -> u64;
    fn is_dry_run(&self) -> bool;
    fn warnings(&self) -> &[String];
}

macro_rules! outcome {
    ($($outcome:ty),*) => {$(
        impl Outcome for $outcome {
            fn revision(&self) -> u64 {
                self.revision
            }
            fn is_dry_run(&self) -> bool {
                self.dry_run
            }
            fn warnings(&self) -> &[String] {
                &self.warnings
            }
        }
    )*};
}

outcome!(
    ShiftResponse,
    RollbackResponse,
    SetDrainResponse,
    TeardownResponse
);

/// A response to a route change.
pub(crate) trait RouteOutcome: Outcome {
    fn changes(&self) -> &[RouteChange];
}

impl RouteOutcome for ShiftResponse {
    fn changes(&self) -> &[RouteChange] {
        &self.changes
    }
}

impl RouteOutcome for RollbackResponse {
    fn changes(&self) -> &[RouteChange] {
        &self.changes
    }
}

/// A change that the registry has accepted and whose result has been printed.
#[derive(Debug)]
pub(crate) struct SubmittedChange<T> {
    pub(crate) outcome: T,
    pub(crate) sent_at: Instant,
    /// Whether to wait for every caller to ack the change.
    pub(crate) should_wait: bool,
}

/// Submits a change and prints the result immediately.
///
/// Doesn't wait for acks, so the user sees the result even if a later wait fails or is interrupted.
pub(crate) async fn submit<T: Outcome>(
    context: &Context,
    args: &ChangeArgs,
    send: impl AsyncFnOnce(&ChangeOptions) -> Result<T, Error>,
    text: impl FnOnce(&T) -> String,
) -> Result<SubmittedChange<T>, CliError> {
    let options = args.options();
    let sent_at = Instant::now();
    let outcome = send(&options)
        .await
        .map_err(|cause| to_cli_error(cause, &options))?;

    let output = context.output;
    output.result(&outcome, text)?;
    output.warnings(outcome.warnings());
    if outcome.is_dry_run() {
        output.note(DRY_RUN);
    }

    Ok(SubmittedChange {
        outcome,
        sent_at,
        should_wait: args.should_wait(),
    })
}

impl<T: Outcome> SubmittedChange<T> {
    /// Waits for the callers of `services` to ack the change, unless waiting is disabled.
    ///
    /// `check` must return an error if a later change has overwritten this one.
    pub(crate) async fn confirm(
        &self,
        context: &Context,
        args: &ChangeArgs,
        services: &[String],
        check: impl AsyncFn() -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        if self.should_wait {
            let revision = self.outcome.revision();
            wait::for_acks(context, services, revision, self.sent_at, check).await
        } else if args.may_be_replaced() {
            check().await
        } else {
            Ok(())
        }
    }
}

/// Submits a route change for `services`, prints it, and waits for acks if requested.
pub(crate) async fn submit_route_change<T: RouteOutcome>(
    context: &Context,
    args: &ChangeArgs,
    services: &[String],
    send: impl AsyncFnOnce(&ChangeOptions) -> Result<T, Error>,
) -> Result<(), CliError> {
    let submitted = submit(context, args, send, |outcome: &T| {
        render_tables(outcome.changes())
    })
    .await?;
    let outcome = &submitted.outcome;

    if outcome.changes().is_empty() {
        // If the response has warnings, they already explain why nothing changed.
        if outcome.warnings().is_empty() {
            context
                .output
                .note("nothing to change: the route is already up to date");
        }
    } else if !submitted.should_wait && !outcome.is_dry_run() {
        context
            .output
            .note(&format!("revision {}", outcome.revision()));
    }

    let check = async || replaced::check_routes(context, services, outcome.revision()).await;
    submitted.confirm(context, args, services, check).await
}

/// Like [`submit_route_change`], but for a weight change.
///
/// `redeploy` lets standby, withdrawn and rolled-back groups receive weight again.
pub(crate) async fn shift(
    context: &Context,
    args: &ChangeArgs,
    redeploy: bool,
    shifts: &[ServiceShift],
) -> Result<(), CliError> {
    let services: Vec<String> = shifts.iter().map(|shift| shift.service.clone()).collect();
    let send = async |options: &ChangeOptions| {
        let mut options = options.clone();
        options.redeploy = redeploy;
        context.admin.shift(shifts, &options).await
    };
    submit_route_change(context, args, &services, send).await
}

/// Like [`shift`], but derives the change from the current route using `plan`.
///
/// If the route changes concurrently, the edit is recomputed and retried.
pub(crate) async fn edit(
    context: &Context,
    args: &ChangeArgs,
    service: &str,
    redeploy: bool,
    plan: impl Fn(&Route) -> ServiceShift,
) -> Result<(), CliError> {
    let expected = args.expected_revision(service)?;

    let send = async |options: &ChangeOptions| {
        let mut options = options.clone();
        options.redeploy = redeploy;

        let mut attempts = 1;
        loop {
            let current = context.admin.route(service).await?;
            let mut shift = plan(current.route());
            shift.expected_route_revision = Some(expected.unwrap_or(current.route_revision));
            shift.check_preserves(&current)?;

            match context.admin.shift(&[shift], &options).await {
                // With `--expect-revision`, a conflict must be reported rather than retried.
                Err(Error::Conflict(_)) if expected.is_none() && attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                }
                result => return result,
            }
        }
    };

    submit_route_change(context, args, &[service.to_owned()], send).await
}

/// Converts a failed change into a [`CliError`].
///
/// If the change may have been applied, adds a hint with the request ID that makes a retry safe.
pub(crate) fn to_cli_error(error: Error, options: &ChangeOptions) -> CliError {
    let is_unknown = matches!(error, Error::UnknownOutcome { .. });
    let error = CliError::from(error);
    match &options.request_id {
        Some(id) if is_unknown && !options.dry_run => error.hint(format!(
            "retry with --request-id {id} so that the change is applied at most once"
        )),
        _ => error,
    }
}

/// Renders before-and-after tables for `changes`.
pub(crate) fn render_tables(changes: &[RouteChange]) -> String {
    let tables: Vec<String> = changes.iter().map(change_table).collect();
    tables.join("\n")
}

fn change_table(change: &RouteChange) -> String {
    let empty = Route::default();
    let before = change.before.as_ref().unwrap_or(&empty);
    let after = change.after();
    let differences = route::differences(&route::policy(before), &route::policy(after));
    let rules_changed = before.rules != after.rules;

    let mut text = String::new();
    // Fall back to showing the weights when nothing differs, so the output is never empty.
    if before.weights != after.weights || (differences.is_empty() && !rules_changed) {
        text.push_str(&weight_table(change, before));
    }
    if rules_changed {
        text.push_str(&rules::change_table(change, before));
    }
    if !differences.is_empty() {
        text.push_str(&policy_table(&change.service, differences));
    }
    text
}

fn policy_table(service: &str, differences: Vec<route::Difference>) -> String {
    let mut table = Table::new(&["SERVICE", "SETTING", "BEFORE", "AFTER"]);
    for difference in differences {
        table.row([
            service.into(),
            difference.setting.into(),
            difference.before.into(),
            Cell::styled(difference.after, NOTICE),
        ]);
    }
    table.render()
}

fn weight_table(change: &RouteChange, before: &Route) -> String {
    let groups: BTreeSet<_> = before
        .weights
        .iter()
        .chain(&change.after().weights)
        .map(|weight| &weight.group)
        .collect();

    let mut table = Table::new(&["SERVICE", "GROUP", ">BEFORE", ">AFTER"]);
    for group in groups {
        let old = before.weight(group);
        let new = change.after().weight(group);
        let style = match new.cmp(&old) {
            Ordering::Greater => GOOD,
            Ordering::Less => NOTICE,
            Ordering::Equal => DIM,
        };
        table.row([
            change.service.clone().into(),
            group.clone().into(),
            Percent::from_basis_points(old).to_string().into(),
            Cell::styled(Percent::from_basis_points(new).to_string(), style),
        ]);
    }
    table.render()
}
