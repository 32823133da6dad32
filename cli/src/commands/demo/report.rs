//! The result of a demo: shares by phase, changes and checks.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use trimtab_admin::percent::{Percent, WHOLE};

use super::BROKEN;
use super::binomial_test::is_plausible;
use super::calls::Calls;
use crate::output::format::format_count;
use crate::output::table::{BAD, Cell, FAINT, GOOD, PLAIN, Table};

/// A period in which all callers used one route.
#[derive(Debug, Serialize)]
pub(super) struct Phase {
    pub(super) phase: String,
    /// The weight of each release in basis points.
    pub(super) weights: BTreeMap<String, u32>,
    pub(super) calls: Calls,
}

#[derive(Debug, Serialize)]
pub(super) struct ChangeRecord {
    pub(super) change: String,
    pub(super) revision: u64,
    /// The number of callers that confirmed it.
    pub(super) confirmed: u32,
    /// The time from sending the change until all connected callers used it.
    pub(super) followed_ms: Option<f64>,
}

/// The result of a check.
#[derive(Debug, Serialize)]
pub(super) struct Check {
    pub(super) check: String,
    pub(super) passed: bool,
    pub(super) detail: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    passed: bool,
    phases: Vec<Phase>,
    /// All calls, including the calls between the phases.
    totals: Calls,
    changes: Vec<ChangeRecord>,
    checks: Vec<Check>,
}

impl Check {
    pub(super) fn new(check: &str, passed: bool, detail: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            passed,
            detail: detail.into(),
        }
    }
}

impl Phase {
    fn releases(&self) -> BTreeSet<&String> {
        let called = self.calls.releases.keys();
        called.chain(self.weights.keys()).collect()
    }

    fn weight(&self, release: &str) -> u32 {
        self.weights.get(release).copied().unwrap_or_default()
    }

    /// Whether the share of a release matches its weight, within the limits of chance.
    fn follows(&self, release: &str) -> bool {
        let calls = &self.calls;
        let share = f64::from(self.weight(release)) / f64::from(WHOLE);
        let answered = calls.total() - calls.lost;
        answered > 0 && is_plausible(calls.to(release).calls, answered, share)
    }

    fn is_followed(&self) -> bool {
        self.releases().iter().all(|release| self.follows(release))
    }
}

impl Report {
    /// `checks` are the checks of the scenario. `callers` is the number of callers that must
    /// confirm each change.
    pub(super) fn new(
        phases: Vec<Phase>,
        totals: Calls,
        changes: Vec<ChangeRecord>,
        checks: Vec<Check>,
        callers: u32,
    ) -> Self {
        let all = totals.total();
        let failed = unexpected_failures(&totals);
        let followed = phases.iter().filter(|phase| phase.is_followed()).count();
        let is_confirmed = |change: &&ChangeRecord| change.confirmed == callers;
        let confirmed = changes.iter().filter(is_confirmed).count();
        let common = [
            Check::new(
                "no call fails because of a change or the registry",
                failed == 0 && all > 0,
                format!("{} of {}", format_count(failed), format_count(all)),
            ),
            Check::new(
                "callers give each release its share, as far as chance allows",
                followed == phases.len(),
                format!("in {followed} of {} phases", phases.len()),
            ),
            Check::new(
                "every caller confirms every change",
                confirmed == changes.len(),
                format!("{confirmed} of {} changes", changes.len()),
            ),
        ];
        let checks: Vec<Check> = common.into_iter().chain(checks).collect();
        Self {
            passed: checks.iter().all(|check| check.passed),
            phases,
            totals,
            changes,
            checks,
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.passed
    }

    /// Formats the report for people.
    pub(super) fn table(&self) -> String {
        let check = |check: &Check| {
            let (mark, style) = if check.passed {
                ("passed", GOOD)
            } else {
                ("FAILED", BAD)
            };
            let (what, detail) = (&check.check, &check.detail);
            format!("{style}{mark}{style:#}  {what}\n        {FAINT}{detail}{FAINT:#}\n")
        };
        let lost = self.totals.reasons.iter();
        let lost = lost.map(|reason| format!("{BAD}lost call:{BAD:#} {reason}\n"));
        let checks = self.checks.iter().map(check);
        format!(
            "\n{}\n{}\n{}",
            self.phase_table(),
            self.change_table(),
            checks.chain(lost).collect::<String>()
        )
    }

    fn phase_table(&self) -> String {
        let mut table = Table::new(&[
            "PHASE",
            "RELEASE",
            ">INTENDED",
            ">OBSERVED",
            ">CALLS",
            ">ERRORS",
        ]);
        for phase in &self.phases {
            let mut name = phase.phase.as_str();
            for release in phase.releases() {
                let intended = Percent::from_basis_points(phase.weight(release)).to_string();
                let style = if phase.follows(release) { PLAIN } else { BAD };
                let tally = phase.calls.to(release);
                let part = tally.calls as f64 / phase.calls.total().max(1) as f64;
                table.row([
                    name.into(),
                    release.clone().into(),
                    intended.into(),
                    Cell::styled(format!("{:.2}%", part * 100.0), style),
                    format_count(tally.calls).into(),
                    format_count(tally.errors).into(),
                ]);
                name = "";
            }
        }
        table.render()
    }

    fn change_table(&self) -> String {
        let mut table = Table::new(&["CHANGE", ">REVISION", ">CONFIRMED", ">AFTER"]);
        for change in &self.changes {
            table.row([
                change.change.clone().into(),
                change.revision.to_string().into(),
                change.confirmed.to_string().into(),
                change.followed_ms.map_or_else(
                    || Cell::styled("never", BAD),
                    |millis| format!("{millis:.1} ms").into(),
                ),
            ]);
        }
        table.render()
    }
}

/// The number of failed calls, without the errors of the release that fails on purpose.
fn unexpected_failures(calls: &Calls) -> u64 {
    let healthy = calls.releases.iter().filter(|(name, _)| *name != BROKEN);
    healthy.map(|(_, tally)| tally.errors).sum::<u64>() + calls.lost
}

#[cfg(test)]
mod tests {
    use super::super::calls::{ClientCalls, EndedCall};
    use super::*;

    /// A report about a canary of 10 %. Each entry has a release, the number of its calls, and how
    /// many of them failed.
    fn report(calls: &[(Option<&str>, u64, u64)]) -> Report {
        let client = ClientCalls::default();
        for (release, count, errors) in calls {
            for number in 0..*count {
                client.add(&EndedCall {
                    number,
                    began: 1.0,
                    seconds: 0.001,
                    release: release.map(str::to_owned),
                    error: (number < *errors).then(|| "broken".to_owned()),
                });
            }
        }
        let phase = Phase {
            phase: "canary".into(),
            weights: [("v1".to_owned(), 9_000), ("v2".to_owned(), 1_000)].into(),
            calls: client.phase(),
        };
        let totals = client.all();
        Report::new(vec![phase], totals, vec![], vec![], 1)
    }

    #[test]
    fn shares_within_chance_pass() {
        let report = report(&[(Some("v1"), 910, 0), (Some("v2"), 90, 0)]);
        assert!(report.passed());
        let plain = anstream::adapter::strip_str(&report.table()).to_string();
        assert!(
            plain.contains("canary  v1            90%    91.00%"),
            "{plain}"
        );
    }

    #[test]
    fn failed_calls_and_wrong_shares_do_not_pass() {
        assert!(!report(&[(Some("v1"), 900, 1), (Some("v2"), 100, 0)]).passed());
        assert!(!report(&[(Some("v1"), 900, 0), (Some("v2"), 100, 0), (None, 1, 1)]).passed());
        assert!(!report(&[(Some("v1"), 500, 0), (Some("v2"), 500, 0)]).passed());
        assert!(!report(&[]).passed());
    }
}
