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

/// Maximum number of method names to keep when combining traffic across replicas and over time.
///
/// Each replica selects its tracked methods independently and can change them, so there can be
/// more than [`METHODS_MAX`] names in total.
pub const COMBINED_METHODS_MAX: usize = 5 * METHODS_MAX;

/// Maximum number of candidate methods. When the limit is reached, the lower-scoring half is
/// evicted.
const CANDIDATES_MAX: usize = 128;

/// Interval at which all scores are halved, so that they reflect recent traffic.
const HALF_LIFE: Duration = Duration::from_secs(600);

/// Scores for the tracked methods and for the candidates to replace them.
#[derive(Debug, Default)]
pub struct Methods {
    tracked: BTreeMap<Method, u64>,
    candidates: BTreeMap<Method, u64>,
    halved_at: Duration,
}

impl Methods {
    /// Updates the scores from a report received at `now`, a monotonic time. Returns whether a
    /// tracked method was evicted.
    pub fn record(&mut self, now: Duration, report: &Table) -> bool {
        if now >= self.halved_at + HALF_LIFE {
            self.halved_at = now;
            for score in self
                .tracked
                .values_mut()
                .chain(self.candidates.values_mut())
            {
                *score /= 2;
            }
        }

        let mut has_evicted = false;
        for (method, rows) in report.methods() {
            if &**method == OTHER {
                continue;
            }

            let served: Sums = rows
                .iter()
                .filter(|row| !row.status.is_unknown_method())
                .sum();
            match self.tracked.get_mut(method) {
                Some(score) => *score = score.saturating_add(served.requests),
                None if served.requests > 0 => {
                    has_evicted |= self.score_candidate(method, served.requests)
                }
                None => {}
            }
        }
        has_evicted
    }

    /// Returns `method` if it's tracked individually, and "other" if not.
    pub fn tracked_name<'a>(&self, method: &'a str) -> &'a str {
        if self.tracked.contains_key(method) {
            method
        } else {
            OTHER
        }
    }

    /// Raises an untracked method's score, and returns whether it evicted a tracked method.
    fn score_candidate(&mut self, method: &Method, requests: u64) -> bool {
        let score = self
            .candidates
            .remove(method)
            .unwrap_or(0)
            .saturating_add(requests);
        if self.tracked.len() < METHODS_MAX {
            self.tracked.insert(method.clone(), score);
            return false;
        }

        let weakest = self.tracked.iter().min_by_key(|(_, score)| **score);
        match weakest {
            Some((name, lowest_score)) if score / 2 > *lowest_score => {
                let evicted = name.clone();
                self.tracked.insert(method.clone(), score);
                self.tracked.remove(&evicted);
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
