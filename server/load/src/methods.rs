//! Selects which of a service's methods are tracked individually.
//!
//! Methods are scored by their recent request count, excluding 404s. A new method needs more than
//! twice the score of a tracked one to evict it, so requests for random paths can't displace real
//! methods.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::requests::method::OTHER;

use crate::table::{Method, Sums, Table};

/// Maximum number of methods tracked per service, not counting "other".
pub const METHODS_MAX: usize = 20;

/// Number of candidates at which the lower-scoring half is evicted.
const CANDIDATES_MAX: usize = 128;

const HALF_LIFE: Duration = Duration::from_secs(600);

/// Scores for the tracked methods and for the candidates to replace them.
#[derive(Debug, Default)]
pub struct Methods {
    selected: BTreeMap<Method, u64>,
    candidates: BTreeMap<Method, u64>,
    halved_at: Duration,
}

impl Methods {
    /// Updates the scores from a report, and returns whether a tracked method was evicted.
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

    /// Returns `method` if it's tracked individually, and "other" if not.
    pub fn name<'a>(&self, method: &'a str) -> &'a str {
        if self.selected.contains_key(method) {
            method
        } else {
            OTHER
        }
    }

    /// Raises an untracked method's score, and returns whether it evicted a tracked method.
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
