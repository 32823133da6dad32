//! Chooses the methods of a service that get rows of their own.
//!
//! The score of a name is the number of its recent calls, without those that got 404. A new name
//! replaces another one only with more than twice its score. So random paths replace no method.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::requests::method::OTHER;

use crate::table::{Method, Sums, Table};

/// The most methods of a service, without "other".
pub const METHODS_MAX: usize = 20;

/// With more candidates, the half with the lowest scores is forgotten.
const CANDIDATES_MAX: usize = 128;

const HALF_LIFE: Duration = Duration::from_secs(600);

/// The scores of the chosen methods, and of some other names.
#[derive(Debug, Default)]
pub struct Methods {
    selected: BTreeMap<Method, u64>,
    candidates: BTreeMap<Method, u64>,
    halved_at: Duration,
}

impl Methods {
    /// Counts the calls of a report. Returns whether a method was replaced.
    pub fn count(&mut self, now: Duration, report: &Table) -> bool {
        if now >= self.halved_at + HALF_LIFE {
            self.halved_at = now;
            for score in self
                .selected
                .values_mut()
                .chain(self.candidates.values_mut())
            {
                *score /= 2;
            }
        }

        let mut has_replaced = false;
        for (method, rows) in report.methods().filter(|(method, _)| &***method != OTHER) {
            let served: Sums = rows
                .iter()
                .filter(|row| !row.status.is_unknown_method())
                .sum();
            match self.selected.get_mut(method) {
                Some(score) => *score = score.saturating_add(served.requests),
                None if served.requests > 0 => {
                    has_replaced |= self.propose(method, served.requests)
                }
                None => {}
            }
        }
        has_replaced
    }

    /// The name under which the calls of a method are stored.
    pub fn name<'a>(&self, method: &'a str) -> &'a str {
        if self.selected.contains_key(method) {
            method
        } else {
            OTHER
        }
    }

    /// Adds calls to a method that is not chosen yet. Returns whether it has replaced another one.
    fn propose(&mut self, method: &Method, requests: u64) -> bool {
        let score = self
            .candidates
            .remove(method)
            .unwrap_or(0)
            .saturating_add(requests);
        if self.selected.len() < METHODS_MAX {
            self.selected.insert(method.clone(), score);
            return false;
        }

        let weakest = self.selected.iter().min_by_key(|(_, score)| **score);
        match weakest {
            Some((name, lowest)) if score / 2 > *lowest => {
                let replaced = name.clone();
                self.selected.insert(method.clone(), score);
                self.selected.remove(&replaced);
                true
            }
            _ => {
                self.add_candidate(method, score);
                false
            }
        }
    }

    fn add_candidate(&mut self, method: &Method, score: u64) {
        if self.candidates.len() >= CANDIDATES_MAX {
            let mut ranked: Vec<_> = std::mem::take(&mut self.candidates).into_iter().collect();
            ranked.sort_by_key(|(_, score)| *score);
            self.candidates.extend(ranked.drain(CANDIDATES_MAX / 2..));
        }
        self.candidates.insert(method.clone(), score);
    }
}
