//! The faults of each method in one step. A rare method has too few calls for a sequential test, so
//! its totals are compared at the end of the bake.

use std::collections::BTreeSet;

use prost::Message;
use trimtab_load::methods::METHODS_MAX;
use trimtab_load::rate::{Fault, Rate, replaces_successes};
use trimtab_load::table::{Sums, Table};
use trimtab_proto::calls::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::v1::{CheckFigure, FigureUnit, MethodCalls};

use crate::check::{Answer, Context, figure};
use crate::figures::{Compared, METHODS_SHOWN, Standing, Waited};
use crate::sample::Interval;
use crate::statistics::fisher_test;

/// A method may have so many times the control's rate, or so much more.
const FACTOR: f64 = 1.5;
const MARGIN: f64 = 0.01;

/// Each replica chooses its methods, and can replace them during a step.
const NAMES_MAX: usize = 5 * METHODS_MAX;

#[derive(Debug)]
pub(super) struct ByMethod {
    fault: Fault,
    /// Of the canary and of the control.
    tables: [Table; 2],
    waited: Waited,
}

/// What a new leader gets. It has only the worst methods, because it is stored often.
#[derive(Clone, Message)]
pub(super) struct Stored {
    #[prost(message, repeated, tag = "1")]
    canary: Vec<MethodCalls>,
    #[prost(message, repeated, tag = "2")]
    control: Vec<MethodCalls>,
    #[prost(message, required, tag = "3")]
    waited: Waited,
}

/// A method, and one of its statuses. `None`: all of its failures.
type Subject<'a> = (&'a str, Option<Status>);

impl ByMethod {
    pub(super) fn new(fault: Fault, stored: Stored) -> Self {
        let tables = [stored.canary, stored.control].map(|methods| Table::from_messages(&methods));
        Self {
            fault,
            tables,
            waited: stored.waited,
        }
    }

    pub(super) fn stored(&self) -> Stored {
        let beyond = self.subjects().filter_map(|subject| {
            let [canary, control] = self.beyond_limit(subject, 0.0, None)?;
            Some((
                (canary.part() - control.part()) * canary.faults as f64,
                subject.0,
            ))
        });
        let mut worst = Vec::from_iter(beyond);
        worst.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        worst.truncate(METHODS_SHOWN);
        let [canary, control] = self.tables.clone().map(|mut table| {
            table.retain(|method, row| {
                (row.sums.micros, row.sums.bytes) = (0, 0);
                worst.iter().any(|(_, name)| *name == method)
            });
            table.to_messages()
        });
        Stored {
            canary,
            control,
            waited: self.waited.clone(),
        }
    }

    pub(super) fn add(&mut self, interval: &Interval<'_>) {
        for (table, sample) in self
            .tables
            .iter_mut()
            .zip([&interval.canary, &interval.control])
        {
            for (name, rows) in sample.table.methods() {
                if table.methods().len() < NAMES_MAX || !table.of(name).is_empty() {
                    rows.iter().for_each(|row| table.add(name, *row));
                }
            }
        }
    }

    /// `excused` is the part of all calls whose faults are those of single instances.
    pub(super) fn assess(
        &mut self,
        context: &Context<'_>,
        excused: f64,
    ) -> (Option<(Answer, String)>, Vec<CheckFigure>) {
        if !context.step.needs_proof || context.clock.counted < context.step.intervals {
            return (None, Vec::new());
        }
        let compared = self
            .subjects()
            .filter_map(|subject| self.compare(subject, excused))
            .collect();
        self.waited.judge(context, Vec::new(), compared)
    }

    /// A sentence after a period, such as ". Most in this step: 503 for GET /cart (12)".
    pub(super) fn causes(&self) -> String {
        let statuses = self.tables[0].statuses(|outcome| outcome == self.fault.outcome());
        let most = statuses.iter().take(2).map(|entry| match &*entry.method {
            method::OTHER => format!("{} ({})", entry.status, entry.calls),
            method => format!("{} for {method} ({})", entry.status, entry.calls),
        });
        match Vec::from_iter(most).join(", ") {
            most if most.is_empty() => most,
            most => format!(". Most in this step: {most}"),
        }
    }

    fn subjects(&self) -> impl Iterator<Item = Subject<'_>> {
        let is_compared = |status: &Status| match *status {
            // A caller also gives up if a response stalls. That can only hold a rollout.
            Status::CANCELLED | Status::STREAM_CLOSED => self.fault == Fault::ClientError,
            status => status.outcome() == self.fault.outcome(),
        };
        self.tables[0].methods().flat_map(move |(method, rows)| {
            let statuses = rows.iter().map(|row| row.status).filter(is_compared);
            BTreeSet::from_iter(statuses.map(|status| {
                (
                    &**method,
                    Some(status).filter(|_| self.fault != Fault::Failure),
                )
            }))
        })
    }

    fn compare(&self, subject: Subject<'_>, excused: f64) -> Option<Compared> {
        let rates = self.beyond_limit(subject, excused, None)?;
        let is_worse = |set| {
            self.beyond_limit(subject, excused, set)
                .is_some_and(fisher_test::is_worse)
        };
        // Without any set there are fewer calls. That alone must not excuse the release.
        let is_cause = |set| {
            let rest = self.beyond_limit(subject, excused, set);
            rest.is_none_or(|[canary, _]| canary.faults * 2 < rates[0].faults) && !is_worse(set)
        };
        let standing = match Standing::of(true, || is_worse(None)) {
            Standing::Worse if (0..BUCKET_SETS).map(Some).any(is_cause) => Standing::OneSet,
            standing => standing,
        };
        let ((method, status), [canary, control]) = (subject, rates.map(Rate::part));
        let what = status.map_or("failures".to_owned(), |status| status.to_string());
        Some(Compared {
            figure: figure(
                &format!("{method}: {what}"),
                FigureUnit::Ratio,
                [canary, control, limit(control)].map(Some),
            ),
            subject: format!("rate of {what} for {method}"),
            standing,
        })
    }

    /// The rates `without` one set of sticky users, if the canary's is beyond its limit.
    fn beyond_limit(
        &self,
        (method, status): Subject<'_>,
        excused: f64,
        without: Option<u8>,
    ) -> Option<[Rate; 2]> {
        let rates_of = |is_fault: &dyn Fn(Status) -> bool| {
            self.tables.each_ref().map(|table| {
                let rows = table
                    .of(method)
                    .iter()
                    .filter(|row| row.is_outside(without));
                Rate {
                    calls: rows.clone().sum::<Sums>().calls,
                    faults: rows.filter(|row| is_fault(row.status)).sum::<Sums>().calls,
                }
            })
        };
        let is_fault = |other: Status| {
            status.map_or(other.outcome() == Outcome::Failure, |status| {
                other == status
            })
        };
        let [mut canary, control] = rates_of(&is_fault);
        canary.faults = canary
            .faults
            .saturating_sub((excused * canary.calls as f64).round() as u64);
        let unsuccessful =
            || rates_of(&|other| is_fault(other) || other.outcome() != Outcome::Success);
        let is_beyond = control.calls > 0 && canary.part() > limit(control.part());
        (is_beyond && (status.is_none() || replaces_successes([canary, control], unsuccessful())))
            .then_some([canary, control])
    }
}

fn limit(control: f64) -> f64 {
    (FACTOR * control).max(control + MARGIN)
}
