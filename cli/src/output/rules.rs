//! Formats routing rules and rule changes.

use trimtab_proto::v1::{Route, RouteChange, Rule};

use crate::output::route::ChangeSummary;
use crate::output::table::{Cell, DIM, GOOD, NOTICE, PLACEHOLDER, PLAIN, Table, wrapped};

/// Formats one line per rule, such as "rule 1: header x-tester=alice to v42".
pub(crate) fn lines(route: &Route) -> String {
    let rules = (1..).zip(&route.rules);
    let line = |(number, rule): (u32, &Rule)| {
        wrapped(&format!("rule {number}:"), PLAIN, &rule.to_string())
    };
    rules.map(line).collect()
}

/// Returns the rules that are in `route` but not in `other`.
pub(crate) fn difference<'a>(route: &'a Route, other: &'a Route) -> impl Iterator<Item = &'a Rule> {
    route
        .rules
        .iter()
        .filter(|rule| !other.rules.contains(rule))
}

/// Renders each rule's position before and after a change.
pub(crate) fn change_table(change: &RouteChange, before: &Route) -> String {
    let after = change.after();
    let mut table = Table::new(&["SERVICE", "RULE", ">BEFORE", ">AFTER"]);
    for rule in after.rules.iter().chain(difference(before, after)) {
        let position = |route: &Route| route.rules.iter().position(|other| other == rule);
        let old = position(before);
        let new = position(after);
        let style = match (old, new) {
            (None, _) => GOOD,
            _ if old == new => DIM,
            _ => NOTICE,
        };

        let number = |position: Option<usize>| {
            position.map_or(PLACEHOLDER.to_owned(), |position| {
                (position + 1).to_string()
            })
        };
        table.row([
            change.service.clone().into(),
            rule.to_string().into(),
            number(old).into(),
            Cell::styled(number(new), style),
        ]);
    }
    table.render()
}

/// Describes the removed and added rules, or returns `None` if the rules are unchanged.
pub(crate) fn summarize_change(before: &Route, after: &Route) -> Option<ChangeSummary> {
    if before.rules == after.rules {
        return None;
    }

    let removed: Vec<&Rule> = difference(before, after).collect();
    let added: Vec<&Rule> = difference(after, before).collect();
    if removed.is_empty() && added.is_empty() {
        return Some(ChangeSummary {
            before: "rules".to_owned(),
            after: "reordered rules".to_owned(),
        });
    }

    Some(ChangeSummary {
        before: format_list(&removed),
        after: format_list(&added),
    })
}

fn format_list(rules: &[&Rule]) -> String {
    if rules.is_empty() {
        return "no such rule".to_owned();
    }
    let descriptions: Vec<String> = rules.iter().map(|rule| format!("rule {rule}")).collect();
    descriptions.join(", ")
}
