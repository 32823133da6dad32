//! `trimtab rules`: shows or changes the rules that route requests by header, cookie or path.

use clap::{ArgGroup, Args};
use trimtab_admin::change::{ServiceShift, ShiftTarget};
use trimtab_proto::v1::rule::Condition;
use trimtab_proto::v1::{GetRouteResponse, NamedValue, Route, Rule};

use crate::args::ChangeArgs;
use crate::change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::route::route_line;
use crate::output::rules;

pub(crate) const EXAMPLES: &str = "\
With no condition, lists the service's rules. The first matching rule wins, and unmatched requests
are routed by weight. A service can have up to 16 rules. Rolling back or tearing down a group
removes its rules.

Don't use rules for access control, since anyone can set a header or cookie.
DNS and Eureka callers don't support rules.

Examples:
  trimtab rules catalog
  trimtab rules catalog --header x-tester=alice --to v42
  trimtab rules catalog --header 'x-tester=qa-*' --to v42        match a prefix
  trimtab rules catalog --cookie beta --to v42 --fallback        match any value
  trimtab rules catalog --path-prefix /shop.Catalog/Search --to v42
  trimtab rules catalog --header x-tester=alice --remove";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("condition").requires("action"))]
#[command(group = ArgGroup::new("action").requires("condition"))]
pub(crate) struct RulesArgs {
    /// Service name
    service: String,

    /// Match a header or gRPC metadata: NAME=VALUE, NAME=PREFIX*, or NAME for any value
    #[arg(long, value_name = "MATCH", group = "condition")]
    header: Option<String>,

    /// Match a cookie: NAME=VALUE, NAME=PREFIX*, or NAME for any value
    #[arg(long, value_name = "MATCH", group = "condition")]
    cookie: Option<String>,

    /// Match a path prefix. gRPC paths have the form /PACKAGE.SERVICE/METHOD
    #[arg(long, value_name = "PREFIX", group = "condition")]
    path_prefix: Option<String>,

    /// Route matching requests to this group, replacing any rule with the same condition
    #[arg(long, value_name = "GROUP", group = "action")]
    to: Option<String>,

    /// Route matching requests by weight if the group has no ready instances [default: fail them]
    #[arg(long, requires = "to", conflicts_with_all = ["remove", "clear"])]
    fallback: bool,

    /// Evaluate this rule first [default: new rules go last]
    #[arg(long, requires = "to", conflicts_with_all = ["remove", "clear"])]
    first: bool,

    /// Allow routing to a group that was rolled back. Not implied by --force
    #[arg(long, requires = "to", conflicts_with_all = ["remove", "clear"])]
    redeploy: bool,

    /// Remove the rule with this condition
    #[arg(long, group = "action")]
    remove: bool,

    /// Remove all rules
    #[arg(long, conflicts_with_all = ["condition", "action"])]
    clear: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &RulesArgs, context: &Context) -> Result<(), CliError> {
    let condition = args.condition();
    if condition.is_none() && !args.clear {
        let route = context.admin.route(&args.service).await?;
        context.warn_if_stale(route.possibly_stale);
        return context.output.result(&route, render_rules);
    }

    let edit = |current: &Route| {
        let rules = match &condition {
            Some(condition) => args.apply_edit(current.rules.clone(), condition),
            None => Vec::new(),
        };

        if args.remove
            && let Some(condition) = &condition
            && rules == current.rules
        {
            let warning = format!("{} has no rule for `{condition}`", args.service);
            context.output.warn(&warning);
        }

        let mut shift = ServiceShift::new(&args.service, ShiftTarget::Keep);
        shift.rules = Some(rules);
        shift
    };
    change::edit(context, &args.change, &args.service, args.redeploy, edit).await
}

fn render_rules(current: &GetRouteResponse) -> String {
    let service = &current.service;
    let route = current.route();
    let others = if route.rules.is_empty() {
        "no rules; all"
    } else {
        "other"
    };
    format!(
        "{service}: route set by revision {}\n{}{others} requests are routed by weight: {}\n",
        current.route_revision,
        rules::lines(route),
        route_line(route)
    )
}

impl RulesArgs {
    fn condition(&self) -> Option<Condition> {
        let header = self.header.as_deref().map(|text| {
            let mut header = NamedValue::from(text);
            header.name.make_ascii_lowercase();
            Condition::Header(header)
        });
        let cookie = self.cookie.as_deref().map(NamedValue::from);
        let path = self.path_prefix.clone().map(Condition::PathPrefix);
        header.or(cookie.map(Condition::Cookie)).or(path)
    }

    /// Returns `rules` with the rule for `condition` added, replaced or removed.
    fn apply_edit(&self, mut rules: Vec<Rule>, condition: &Condition) -> Vec<Rule> {
        let is_same = |rule: &Rule| rule.condition.as_ref() == Some(condition);
        let position = rules.iter().position(is_same).unwrap_or(rules.len());
        rules.retain(|rule| !is_same(rule));

        if let Some(group) = &self.to {
            let rule = Rule {
                fallback: self.fallback,
                ..Rule::new(condition.clone(), group)
            };
            rules.insert(if self.first { 0 } else { position }, rule);
        }
        rules
    }
}
