//! Formats the rules of a route, and their changes.

use trimtab_proto::v1::{Route, RouteChange, Rule};

use crate::output::table::{Cell, DIM, GOOD, NOTICE, PLACEHOLDER, PLAIN, Table, wrapped};

/// One line for each rule, such as "rule 1: header x-tester=alice to v42".
pub(crate) fn lines(route: &Route) -> String {
    let rules = (1..).zip(&route.rules);
    let line = |(number, rule): (u32, &Rule)| {
        wrapped(&format!("rule {number}:"), PLAIN, &rule.to_string())
    };
    rules.map(line).collect()
}

/// The rules of `route` that `other` does not have.
pub(crate) fn except<'a>(route: &'a Route, other: &'a Route) -> impl Iterator<Item = &'a Rule> {
    route
        .rules
        .iter()
        .filter(|rule| !other.rules.contains(rule))
}

/// Shows the position of each rule before and after a change.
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

/// The rules that only the route before a change has, and those that only the route after it has.
/// `None` if the rules are the same.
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
        (None, None) => ("rules".to_owned(), "rules in another order".to_owned()),
        (old, new) => {
            let none = || "no such rule".to_owned();
            (old.unwrap_or_else(none), new.unwrap_or_else(none))
        }
    })
}
