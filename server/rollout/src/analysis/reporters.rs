//! Totals each caller's reports over a whole rollout, so that a verdict can name its sources.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::load::Load;
use trimtab_load::rate::{Fault, Rate};
use trimtab_load::service_load::UNIDENTIFIED_CALLERS;

use crate::finding::{Finding, Reporter};
use crate::interval::Interval;
use crate::messages::LISTED_MAX;
use crate::sides::Sides;
use crate::signals::SUCCESS_RATE;
use crate::signals::callers::CALLERS_MAX;

/// Maximum number of callers in a checkpoint. It has room for every one that a verdict names.
const STORED_MAX: usize = 8;

/// The figures that a caller could inflate to change a verdict. Successes dilute a release's
/// faults, so requests count too. The likeliest come first, since a long verdict may be truncated.
const FIGURES: [fn(&Reported) -> u64; 7] = [
    Reported::requests,
    |reported| reported.canary.failures,
    |reported| reported.canary.unsuccessful,
    |reported| reported.canary.requests,
    |reported| reported.control.requests,
    |reported| reported.control.failures,
    |reported| reported.control.unsuccessful,
];

/// What each caller has reported about both releases.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Reporters {
    #[prost(btree_map = "string, message", tag = "1")]
    callers: BTreeMap<String, Reported>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Reported {
    #[prost(message, required, tag = "1")]
    canary: Counts,
    #[prost(message, required, tag = "2")]
    control: Counts,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Counts {
    #[prost(uint64, tag = "1")]
    requests: u64,
    #[prost(uint64, tag = "2")]
    failures: u64,
    #[prost(uint64, tag = "3")]
    unsuccessful: u64,
}

impl Reporters {
    pub(super) fn record(&mut self, interval: &Interval) {
        for (name, own) in &interval.callers {
            let reported = self.callers.entry(name.clone()).or_default();
            reported.canary.add(&own.sides.canary.load);
            reported.control.add(&own.sides.control.load);
        }

        if self.callers.len() > CALLERS_MAX {
            *self = self.most_influential(CALLERS_MAX);
        }
    }

    /// Names the callers that contributed the most, with their counts of `fault`.
    ///
    /// Returns `None` if no caller can be named.
    pub(super) fn finding(&self, fault: Fault) -> Option<Finding> {
        if self.callers.keys().all(|name| name == UNIDENTIFIED_CALLERS) {
            return None;
        }

        let (ranked, leaders) = self.rank();
        let listed = ranked.into_iter().take(leaders.max(LISTED_MAX));
        let listed = Vec::from_iter(listed.map(|(name, reported)| Reporter {
            name: name.clone(),
            faults: Sides::new(reported.canary, reported.control).map(|counts| counts.rate(fault)),
        }));
        Some(Finding::Reporters {
            fault,
            others: self.callers.len() - listed.len(),
            listed,
        })
    }

    /// Adds the callers to a signal's findings. They come second, because the history and the audit
    /// log truncate long reasons.
    pub(super) fn add_to(&self, signal: &str, mut findings: Vec<Finding>) -> Vec<Finding> {
        let fault = match signal {
            SUCCESS_RATE => Fault::Unsuccessful,
            _ => Fault::Failure,
        };
        if let Some(reporters) = self.finding(fault) {
            findings.insert(findings.len().min(1), reporters);
        }
        findings
    }

    /// Returns the part that a checkpoint stores.
    pub(super) fn to_stored(&self) -> Self {
        self.most_influential(STORED_MAX)
    }

    fn most_influential(&self, count: usize) -> Self {
        let (ranked, _) = self.rank();
        let kept = ranked.into_iter().take(count);
        let callers = kept.map(|(name, reported)| (name.clone(), *reported));
        Self {
            callers: callers.collect(),
        }
    }

    /// Sorts the callers by their requests, but starts with those that lead in one of the
    /// [`FIGURES`]. Also returns how many of those there are.
    fn rank(&self) -> (Vec<(&String, &Reported)>, usize) {
        let mut leaders = Vec::new();
        for figure in FIGURES {
            let values = self
                .callers
                .iter()
                .map(|(name, reported)| (figure(reported), name));
            if let Some((1.., name)) = values.max()
                && !leaders.contains(&name)
            {
                leaders.push(name);
            }
        }

        let mut ranked = Vec::from_iter(&self.callers);
        ranked.sort_by_key(|(name, reported)| {
            let place = leaders.iter().position(|leader| leader == name);
            (place.unwrap_or(leaders.len()), Reverse(reported.requests()))
        });
        (ranked, leaders.len())
    }
}

impl Reported {
    fn requests(&self) -> u64 {
        self.canary.requests.saturating_add(self.control.requests)
    }
}

impl Counts {
    fn add(&mut self, load: &Load) {
        let failures = Fault::Failure.rate(load);
        self.requests = self.requests.saturating_add(failures.requests);
        self.failures = self.failures.saturating_add(failures.faults);
        self.unsuccessful = self.unsuccessful.saturating_add(load.faults());
    }

    fn rate(self, fault: Fault) -> Rate {
        Rate {
            requests: self.requests,
            faults: match fault {
                Fault::Failure => self.failures,
                Fault::Unsuccessful => self.unsuccessful,
            },
        }
    }
}
