//! Formats routing rules and rule changes.

use trimtab_proto::v1::{Route, RouteChange, Rule};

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
pub(crate) fn except<'a>(route: &'a Route, other: &'a Route) -> impl Iterator<Item = &'a Rule> {
    route
        .rules
        .iter()
        .filter(|rule| !other.rules.contains(rule))
}

/// Renders each rule's position before and after a change.
pub(crate) fn change_table(change: &RouteChange, before: &Route) -> String {
    let after = change.after();
    let mut table = Table::new(&["SERVICE", "RULE", ">BEFORE", ">AFTER"]);
    for rule in after.rules.iter().chain(except(before, after)) {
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

/// Returns descriptions of the changed rules as `(removed, added)`, or `None` if the rules are
/// unchanged.
pub(crate) fn before_and_after(before: &Route, after: &Route) -> Option<(String, String)> {
    if before.rules == after.rules {
        return None;
    }

    let only_in = |route, other| {
        let rules: Vec<String> = except(route, other)
            .map(|rule| format!("rule {rule}"))
            .collect();
        (!rules.is_empty()).then(|| rules.join(", "))
    };
    Some(match (only_in(before, after), only_in(after, before)) {
        (None, None) => ("rules".to_owned(), "reordered rules".to_owned()),
        (old, new) => {
            let none = || "no such rule".to_owned();
            (old.unwrap_or_else(none), new.unwrap_or_else(none))
        }
    })
}
