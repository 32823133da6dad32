//! `trimtab reroute`: after a restore, fixes routes that are outdated or point to a group with no
//! ready instances.

use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;
use trimtab_admin::change::{ServiceShift, ShiftTarget, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{DescribeResponse, GroupState, GroupStatus, GroupWeight, Route};

use crate::args::RecordArgs;
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::{format_count, format_duration};
use crate::output::route::{self, route_line};
use crate::output::table::{BAD, Cell, GOOD, NOTICE, PLACEHOLDER, Table};

pub(crate) const EXAMPLES: &str = "\
Restoring a snapshot also restores its old routes. This command updates each service to the newest
route that its instances have reported, even if the release in the snapshot is still running.

If no route was reported and the restored route points to a group with no ready instances, traffic
is switched to the group that does have ready instances. The service is left unchanged, with exit
code 1, in these cases:
  - Several groups have ready instances. The output lists the commands to choose from.
  - The restored group has suspect instances, which may still come back. Retry in about a minute.
  - No group has ready instances.

Examples:
  trimtab reroute --dry-run
  trimtab reroute --reason 'restored the 02:17 backup'
  trimtab reroute catalog cart";

/// Default reason recorded in the history.
const REASON_DEFAULT: &str = "the route was outdated";

#[derive(Debug, Args)]
pub(crate) struct RerouteArgs {
    /// Change only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,

    #[command(flatten)]
    record: RecordArgs,
}

#[derive(Debug, Serialize)]
struct Report {
    dry_run: bool,
    services: Vec<Reroute>,
}

/// A service whose route needs to be updated.
#[derive(Debug, Serialize)]
struct Reroute {
    service: String,
    /// The weight of each group before the change, in basis points.
    weights: BTreeMap<String, u32>,
    /// Ready instances per group, excluding rolled-back and torn-down groups.
    ready: BTreeMap<String, u32>,
    #[serde(flatten)]
    result: Outcome,
    #[serde(skip)]
    route: String,
    #[serde(skip)]
    route_revision: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
enum Outcome {
    /// The route was changed, either to the newest route that instances reported or to the only
    /// group with ready instances.
    Rerouted { to: Route },
    /// Several groups have ready instances, so the operator must choose one.
    MultipleReady,
    /// There is no group to switch to.
    NoneReady,
    /// The routed group has suspect instances, which may still come back.
    Suspect,
    /// The registry rejected the change, or an earlier error prevented it from being attempted.
    Unchanged,
}

pub(crate) async fn run(args: &RerouteArgs, context: &Context) -> Result<(), CliError> {
    let statuses = describe(args, context).await?;
    context.warn_if_stale(statuses.iter().any(|status| status.possibly_stale));
    if let Some(remaining) = statuses
        .iter()
        .filter_map(DescribeResponse::registers_within)
        .max()
    {
        let message = "instances are still registering after the restore; nothing was changed";
        let hint = format!("try again in {}", format_duration(remaining));
        return Err(CliError::new(ErrorReason::NotReady, message).hint(hint));
    }

    let mut services: Vec<Reroute> = statuses.iter().filter_map(plan_reroute).collect();
    let change_result = change_all(args, context, &mut services).await;

    let report = Report {
        dry_run: args.record.dry_run,
        services,
    };
    if !context.output.is_json() && report.services.is_empty() {
        context.output.note(
            "nothing to change: all routes point to ready instances, and no newer routes \
                 were reported",
        );
        return Ok(());
    }
    context.output.result(&report, render_report)?;
    // Fail only after printing the report, which shows the services that did change.
    change_result?;

    let is_unresolved = |planned: &&Reroute| !matches!(planned.result, Outcome::Rerouted { .. });
    match report.services.iter().filter(is_unresolved).count() {
        0 => Ok(()),
        unresolved => Err(CliError::new(
            ErrorReason::Rejected,
            format!("services not changed: {}", format_count(unresolved as u64)),
        )),
    }
}

/// Returns the status of the specified services, or of all services by default.
async fn describe(
    args: &RerouteArgs,
    context: &Context,
) -> Result<Vec<DescribeResponse>, CliError> {
    if args.services.is_empty() {
        return Ok(context.admin.describe_all().await?.services);
    }

    let mut statuses = Vec::with_capacity(args.services.len());
    for service in &args.services {
        statuses.push(context.admin.describe(service).await?);
    }
    Ok(statuses)
}

/// Applies the planned changes in order. On the first error, marks that service and the remaining
/// ones as unchanged.
async fn change_all(
    args: &RerouteArgs,
    context: &Context,
    services: &mut [Reroute],
) -> Result<(), CliError> {
    let mut result = Ok(());
    for planned in services {
        let Outcome::Rerouted { to } = &planned.result else {
            continue;
        };
        if result.is_ok() {
            result = change_route(args, context, planned, to).await;
        }
        if result.is_err() {
            planned.result = Outcome::Unchanged;
        }
    }
    result.map_err(|failure: CliError| {
        failure.hint("run the command again to reroute the remaining services")
    })
}

async fn change_route(
    args: &RerouteArgs,
    context: &Context,
    planned: &Reroute,
    new_route: &Route,
) -> Result<(), CliError> {
    let current = context.admin.route(&planned.service).await?;
    if current.route_revision != planned.route_revision {
        let message = format!("the route for {} was changed concurrently", planned.service);
        return Err(CliError::new(ErrorReason::Conflict, message));
    }

    // Only send the policy and rules if they have changed. A newer registry may store settings that
    // this binary doesn't know about, and resending would erase those settings.
    let changes_policy = new_route.policy != current.route().policy;
    let changes_rules = new_route.rules != current.route().rules;
    let target = ShiftTarget::Weights(new_route.weights_by_group());
    let mut shift = ServiceShift::new(&planned.service, target);
    shift.expected_route_revision = Some(planned.route_revision);
    shift.policy = changes_policy.then(|| route::policy(new_route));
    shift.rules = changes_rules.then(|| new_route.rules.clone());
    shift.check_preserves(&current)?;

    let mut options = args.record.options();
    if options.reason.is_empty() {
        options.reason = REASON_DEFAULT.to_owned();
    }

    match context.admin.shift(&[shift], &options).await {
        Ok(_) => Ok(()),
        Err(error) => Err(change::to_cli_error(error, &options)),
    }
}

/// Decides how to reroute a service, or returns `None` if its route needs no change.
fn plan_reroute(status: &DescribeResponse) -> Option<Reroute> {
    let lost: Vec<&GroupStatus> = status.groups.iter().filter(|group| group.is_lost).collect();
    let is_current = lost.is_empty() && status.reported_route.is_none();
    if is_current || status.gone_for().is_some() {
        return None;
    }

    let ready: BTreeMap<String, u32> = status
        .groups
        .iter()
        .filter(|group| can_serve(group))
        .map(|group| (group.name.clone(), group.ready))
        .collect();

    let result = if let Some(reported) = &status.reported_route {
        Outcome::Rerouted {
            to: reported.clone(),
        }
    } else if lost.iter().any(|group| group.suspect > 0) {
        Outcome::Suspect
    } else {
        switch_to_only_ready_group(status.route(), &ready)
    };

    Some(Reroute {
        service: status.service.clone(),
        weights: status.route().weights_by_group(),
        ready,
        result,
        route: route_line(status.route()),
        route_revision: status.route_revision,
    })
}

/// Routes all traffic to the group in `ready`, provided that there is exactly one.
fn switch_to_only_ready_group(route: &Route, ready: &BTreeMap<String, u32>) -> Outcome {
    let mut groups = ready.keys();
    let Some(group) = groups.next() else {
        return Outcome::NoneReady;
    };
    if groups.next().is_some() {
        return Outcome::MultipleReady;
    }

    Outcome::Rerouted {
        to: Route {
            weights: vec![GroupWeight::new(group, TOTAL_BASIS_POINTS)],
            bucket_order: vec![group.clone()],
            ..route.clone()
        },
    }
}

fn can_serve(group: &GroupStatus) -> bool {
    group.ready > 0
        && matches!(
            group.state(),
            GroupState::Dark | GroupState::Active | GroupState::Standby
        )
}

fn render_report(report: &Report) -> String {
    let mut table = Table::new(&["SERVICE", "ROUTE", "READY", "RESULT"]);
    let mut choices = String::new();
    for planned in &report.services {
        table.row([
            planned.service.clone().into(),
            planned.route.clone().into(),
            ready_cell(&planned.ready),
            result_cell(&planned.result, report.dry_run),
        ]);
        if planned.result == Outcome::MultipleReady {
            for group in planned.ready.keys() {
                choices.push_str(&format!("trimtab switch {} {group}\n", planned.service));
            }
        }
    }
    table.render() + &choices
}

fn ready_cell(ready: &BTreeMap<String, u32>) -> Cell {
    if ready.is_empty() {
        return PLACEHOLDER.into();
    }
    let groups: Vec<String> = ready
        .iter()
        .map(|(name, count)| format!("{name}: {count}"))
        .collect();
    groups.join(", ").into()
}

fn result_cell(result: &Outcome, dry_run: bool) -> Cell {
    match result {
        Outcome::Rerouted { to } if dry_run => {
            Cell::styled(format!("would be {}", route_line(to)), GOOD)
        }
        Outcome::Rerouted { to } => Cell::styled(format!("now {}", route_line(to)), GOOD),
        Outcome::MultipleReady => Cell::styled("choose one (see below)", NOTICE),
        Outcome::NoneReady => Cell::styled("no ready instances: start some", BAD),
        Outcome::Suspect => Cell::styled("has suspect instances: try again in a minute", NOTICE),
        Outcome::Unchanged => Cell::styled("not changed", BAD),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{catalog, group};

    /// Builds a service routed entirely to v41, which has only `suspect` and `starting` instances.
    fn service(suspect: u32, starting: u32, others: &[(&str, GroupState)]) -> DescribeResponse {
        let mut status = catalog();
        status.route = Some(route(&[("v41", 10_000)]));
        let mut lost = group("v41", GroupState::Active, 10_000, 0, 0);
        (lost.ready, lost.suspect, lost.starting) = (0, suspect, starting);
        lost.is_lost = starting == 0;
        let others = others
            .iter()
            .map(|(name, state)| group(name, *state, 0, 0, 0));
        status.groups = std::iter::once(lost).chain(others).collect();
        status
    }

    fn route(weights: &[(&str, u32)]) -> Route {
        let weights = weights.iter();
        Route {
            weights: weights
                .map(|(name, weight)| GroupWeight::new(*name, *weight))
                .collect(),
            ..Route::default()
        }
    }

    fn result(status: &DescribeResponse) -> Option<Outcome> {
        plan_reroute(status).map(|planned| planned.result)
    }

    #[test]
    fn lost_group_is_replaced_by_the_only_ready_one() {
        use GroupState::{Dark, Retiring, Standby};
        let to = |group: &str| {
            Some(Outcome::Rerouted {
                to: Route {
                    bucket_order: vec![group.to_owned()],
                    ..route(&[(group, 10_000)])
                },
            })
        };
        assert_eq!(result(&catalog()), None);
        assert_eq!(result(&service(0, 0, &[("v42", Dark)])), to("v42"));
        let retiring = [("v40", Retiring), ("v42", Standby)];
        assert_eq!(result(&service(0, 0, &retiring)), to("v42"));
        let several = service(0, 0, &[("v42", Dark), ("v43", Dark)]);
        assert_eq!(result(&several), Some(Outcome::MultipleReady));
        assert_eq!(result(&service(0, 0, &[])), Some(Outcome::NoneReady));
        let unknown = service(0, 0, &[("v42", GroupState::Unspecified)]);
        assert_eq!(result(&unknown), Some(Outcome::NoneReady));
    }

    #[test]
    fn reported_route_takes_precedence() {
        let several = [("v42", GroupState::Dark), ("v43", GroupState::Dark)];
        let mut status = service(1, 0, &several);
        let reported = route(&[("v42", 9_500), ("v43", 500)]);
        status.reported_route = Some(reported.clone());
        let expected = Outcome::Rerouted { to: reported };
        assert_eq!(result(&status), Some(expected));
    }

    #[test]
    fn group_that_may_come_back_is_not_replaced() {
        let others = [("v42", GroupState::Dark)];
        assert_eq!(result(&service(0, 1, &others)), None);
        assert_eq!(result(&service(1, 0, &others)), Some(Outcome::Suspect));
    }

    #[test]
    fn choices_are_printed_as_commands() {
        let several = [("v42", GroupState::Dark), ("v43", GroupState::Dark)];
        let report = Report {
            dry_run: false,
            services: plan_reroute(&service(0, 0, &several)).into_iter().collect(),
        };
        let plain = anstream::adapter::strip_str(&render_report(&report)).to_string();
        assert_eq!(
            plain,
            "\
SERVICE  ROUTE     READY           RESULT
catalog  v41 100%  v42: 4, v43: 4  choose one (see below)
trimtab switch catalog v42
trimtab switch catalog v43
"
        );
    }
}
