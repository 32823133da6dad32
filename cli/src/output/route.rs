//! Formats a route's weights and policy. Settings are named after the `trimtab policy` flags.

use std::num::NonZeroU32;
use std::time::Duration;

use trimtab_admin::percent::Percent;
use trimtab_client::policy::Policy;
use trimtab_proto::v1::{DescribeResponse, GroupState, Route, RouteChange};

use crate::output::rules;
use crate::output::table::PLACEHOLDER;

/// A setting that has different values in two policies.
#[derive(Debug)]
pub(crate) struct Difference {
    pub(crate) setting: &'static str,
    pub(crate) before: String,
    pub(crate) after: String,
}

/// One-line descriptions of both sides of a change.
#[derive(Debug)]
pub(crate) struct ChangeSummary {
    pub(crate) before: String,
    pub(crate) after: String,
}

/// Returns the route's effective policy, with defaults filled in.
pub(crate) fn policy(route: &Route) -> Policy {
    Policy::from(&route.policy.unwrap_or_default())
}

/// Returns each setting's flag name and value, in flag order.
pub(crate) fn settings(policy: &Policy) -> [(&'static str, String); 8] {
    let outliers = &policy.outliers;
    let eject_after = if outliers.enabled {
        outliers.consecutive_failures.to_string()
    } else {
        "off".to_owned()
    };
    [
        ("balancing", policy.balancing.to_string()),
        ("prefer-zone", format_on_off(policy.prefer_zone)),
        ("subset-size", format_subset_size(policy.subset_size)),
        ("slow-start", duration_or_off(policy.slow_start)),
        ("eject-after", eject_after),
        ("max-ejected", format!("{}%", outliers.max_ejected_percent)),
        (
            "ejection-time",
            format_exact_duration(outliers.base_ejection),
        ),
        ("fallback", policy.fallback.to_string()),
    ]
}

/// Returns the settings that differ.
pub(crate) fn differences(before: &Policy, after: &Policy) -> Vec<Difference> {
    settings(before)
        .into_iter()
        .zip(settings(after))
        .map(|((setting, before), (_, after))| Difference {
            setting,
            before,
            after,
        })
        .filter(|difference| difference.before != difference.after)
        .collect()
}

/// Lists the settings that differ from the defaults: "prefer-zone on, slow-start 30s". Returns
/// `None` if there are none.
pub(crate) fn non_default_policy(route: &Route) -> Option<String> {
    let changed: Vec<String> = differences(&Policy::default(), &policy(route))
        .into_iter()
        .map(|difference| format!("{} {}", difference.setting, difference.after))
        .collect();
    (!changed.is_empty()).then(|| changed.join(", "))
}

/// Returns one-line summaries of the route before and after a change.
///
/// Only the parts that differ are included. If nothing differs, both lines show the weights.
pub(crate) fn summarize_change(change: &RouteChange) -> ChangeSummary {
    let after = change.after();
    let Some(before) = &change.before else {
        return ChangeSummary {
            before: PLACEHOLDER.to_owned(),
            after: route_line(after),
        };
    };

    let differences = differences(&policy(before), &policy(after));
    let rule_change = rules::summarize_change(before, after);

    let mut old = Vec::new();
    let mut new = Vec::new();
    if before.weights != after.weights || (differences.is_empty() && rule_change.is_none()) {
        old.push(route_line(before));
        new.push(route_line(after));
    }
    if let Some(rule_change) = rule_change {
        old.push(rule_change.before);
        new.push(rule_change.after);
    }
    for Difference {
        setting,
        before,
        after,
    } in differences
    {
        old.push(format!("{setting} {before}"));
        new.push(format!("{setting} {after}"));
    }

    ChangeSummary {
        before: old.join(", "),
        after: new.join(", "),
    }
}

/// Formats a route as one line: "v41 90%, v42 10%".
pub(crate) fn route_line(route: &Route) -> String {
    if route.weights.is_empty() {
        return PLACEHOLDER.to_owned();
    }
    let shares: Vec<String> = route
        .weights
        .iter()
        .map(|weight| {
            let share = Percent::from_basis_points(weight.basis_points);
            format!("{} {share}", weight.group)
        })
        .collect();
    shares.join(", ")
}

fn format_on_off(on: bool) -> String {
    if on { "on" } else { "off" }.to_owned()
}

fn format_subset_size(size: Option<NonZeroU32>) -> String {
    size.map_or("all".to_owned(), |size| size.to_string())
}

fn duration_or_off(duration: Duration) -> String {
    match duration {
        Duration::ZERO => "off".to_owned(),
        _ => format_exact_duration(duration),
    }
}

/// Formats a duration without rounding, in a form that flags accept.
fn format_exact_duration(duration: Duration) -> String {
    humantime::format_duration(duration)
        .to_string()
        .replace(' ', "")
}

/// Returns a note for each release that has lost its weight but still has in-flight requests.
pub(crate) fn in_flight_notes(status: &DescribeResponse) -> impl Iterator<Item = String> {
    let without_weight = status.groups.iter().filter(|group| {
        group.in_flight > 0
            && matches!(
                group.state(),
                GroupState::Standby | GroupState::Withdrawn | GroupState::RolledBack
            )
    });
    without_weight.map(|group| {
        let requests = match group.in_flight {
            1 => "1 in-flight request".to_owned(),
            requests => format!("{requests} in-flight requests"),
        };
        format!(
            "{} {} has no weight but still has {requests}. Changing weights doesn't close open \
             streams",
            status.service, group.name
        )
    })
}
