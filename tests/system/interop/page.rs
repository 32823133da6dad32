//! Checks results against the table in docs/reference/client-support.md, or updates the table if
//! `TRIMTAB_BLESS=1` is set.

use std::fs;

use crate::callers::Kind;
use crate::table::Row;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../docs/reference/client-support.md"
);

/// Returns a message for each row that failed or doesn't match the page.
///
/// `is_complete` means that every scenario ran and passed, so extra rows on the page are stale.
pub(crate) fn check(rows: &[Row], is_complete: bool) -> Vec<String> {
    let failed = rows.iter().filter(|row| !row.has_passed());
    let mut problems: Vec<String> = failed.map(|row| format!("failed: {row}")).collect();
    if !problems.is_empty() {
        return problems;
    }
    let page = fs::read_to_string(PAGE).expect("docs/reference/client-support.md");
    let head = head();
    let (before, rest) = page
        .split_once(&head)
        .expect("the table in docs/reference/client-support.md");
    let (table, after) = rest.split_once("\n\n").expect("a line after the table");
    let printed: Vec<Row> = table.lines().filter_map(Row::parse).collect();

    if std::env::var_os("TRIMTAB_BLESS").is_some() {
        // Preserve the page's row order, because scenarios can finish in any order.
        let kept = printed.iter().filter_map(|old| {
            let unless_complete = (!is_complete).then_some(old);
            find(rows, old).or(unless_complete)
        });
        let added = rows.iter().filter(|row| find(&printed, row).is_none());
        let table: String = kept.chain(added).map(|row| format!("{row}\n")).collect();
        fs::write(PAGE, [before, &head, &table, "\n", after].concat()).expect("written");
        return problems;
    }
    for row in rows {
        let agrees = find(&printed, row).is_some_and(|old| old.marks() == row.marks());
        if !agrees {
            problems.push(format!(
                "not in docs/reference/client-support.md (set TRIMTAB_BLESS=1): {row}"
            ));
        }
    }
    let stale = printed
        .iter()
        .filter(|old| is_complete && find(rows, old).is_none());
    problems.extend(stale.map(|old| {
        format!("only in docs/reference/client-support.md (set TRIMTAB_BLESS=1): {old}")
    }));
    problems
}

/// Returns the table's header and delimiter rows.
fn head() -> String {
    let kinds = Kind::ALL.map(|kind| kind.to_string()).join(" | ");
    format!("| | {kinds} |\n|---|{}\n", "---|".repeat(Kind::ALL.len()))
}

fn find<'a>(rows: &'a [Row], like: &Row) -> Option<&'a Row> {
    rows.iter().find(|row| row.what == like.what)
}
