//! A linearizability checker.
//!
//! Like Porcupine, it uses the Wing and Gong algorithm with Lowe's memoization of visited states.

use std::collections::HashSet;

use crate::history::{Model, Operation};

/// Number of steps after which the search gives up with [`Verdict::Undecided`].
const STEPS_MAX: u64 = 2_000_000;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Some sequential ordering of the operations explains every response.
    Linearizable,
    /// No ordering explains the responses.
    NotLinearizable,
    /// The search hit its step limit.
    Undecided,
}

/// Searches for an ordering that respects real time and reproduces every response in the model.
pub fn check(start: &Model, operations: &[Operation]) -> Verdict {
    let mut search = Search {
        operations,
        seen: HashSet::new(),
        steps: 0,
    };
    let words = operations.len().div_ceil(64);
    // Depth-first search with an explicit stack, since histories are too long for recursion.
    let mut stack = vec![(vec![0_u64; words], start.clone())];
    while let Some((done, state)) = stack.pop() {
        if search.is_complete(&done) {
            return Verdict::Linearizable;
        }
        search.steps += 1;
        if search.steps > STEPS_MAX {
            return Verdict::Undecided;
        }
        for candidate in search.candidates(&done) {
            let Some(next) = state.step(&operations[candidate]) else {
                continue;
            };
            let mut done = done.clone();
            done[candidate / 64] |= 1 << (candidate % 64);
            let place = (done, next);
            if search.seen.insert(place.clone()) {
                stack.push(place);
            }
        }
    }
    Verdict::NotLinearizable
}

struct Search<'a> {
    operations: &'a [Operation],
    seen: HashSet<(Vec<u64>, Model)>,
    steps: u64,
}

impl Search<'_> {
    fn is_complete(&self, done: &[u64]) -> bool {
        let answered = self.operations.iter().enumerate();
        answered
            .filter(|(_, operation)| operation.response.is_some())
            .all(|(at, _)| is_done(done, at))
    }

    /// Returns the operations that could be linearized next, namely those invoked before any
    /// remaining operation returned. The likeliest come last, so that they're popped first.
    fn candidates(&self, done: &[u64]) -> Vec<usize> {
        let open = |at: &usize| !is_done(done, *at);
        let first_return = (0..self.operations.len())
            .filter(open)
            .filter_map(|at| self.operations[at].returned)
            .min()
            .unwrap_or(u64::MAX);
        let mut found: Vec<usize> = (0..self.operations.len())
            .filter(open)
            .filter(|at| self.operations[*at].called <= first_return)
            .filter(|at| !self.is_superseded(done, *at))
            .collect();
        found
            .sort_by_key(|at| std::cmp::Reverse(self.operations[*at].returned.unwrap_or(u64::MAX)));
        found
    }
}

impl Search<'_> {
    /// Returns whether a change with no response can no longer take effect, because a conflicting
    /// change that was invoked after its `started` time has already been linearized.
    fn is_superseded(&self, done: &[u64], at: usize) -> bool {
        let lost = &self.operations[at];
        let newer = |(other, newer): (usize, &Operation)| {
            is_done(done, other) && newer.called > lost.started && newer.supersedes(lost)
        };
        lost.response.is_none() && self.operations.iter().enumerate().any(newer)
    }
}

fn is_done(done: &[u64], at: usize) -> bool {
    done[at / 64] & (1 << (at % 64)) != 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{ObservedRoute, RouteRequest, RouteResponse, Routes};

    fn routes(revision: u64, route: &str) -> Routes {
        let route = route.to_owned();
        Routes::from([("s".to_owned(), ObservedRoute { revision, route })])
    }

    fn read(called: u64, returned: u64, revision: u64, route: &str) -> Operation {
        Operation {
            called,
            started: called,
            returned: Some(returned),
            request: RouteRequest::Read(vec!["s".to_owned()]),
            response: Some(RouteResponse::Read(routes(revision, route))),
        }
    }

    fn shift(called: u64, expected: u64, to: &str, response: Option<(u64, u64)>) -> Operation {
        Operation {
            called,
            started: called,
            returned: response.map(|(returned, _)| returned),
            request: RouteRequest::Shift(vec![("s".to_owned(), Some(expected), to.to_owned())]),
            response: response
                .map(|(_, revision)| RouteResponse::Changed(revision, routes(revision, to))),
        }
    }

    fn verdict(operations: &[Operation]) -> Verdict {
        check(&Model::new(&routes(5, "a")), operations)
    }

    #[test]
    fn reads_after_a_write_must_see_it() {
        let wrote = shift(1, 5, "b", Some((2, 9)));
        assert_eq!(
            verdict(&[wrote.clone(), read(3, 4, 9, "b")]),
            Verdict::Linearizable
        );
        assert_eq!(
            verdict(&[wrote.clone(), read(3, 4, 5, "a")]),
            Verdict::NotLinearizable
        );
        // A concurrent read may see either route, but once one sees the new route, later reads must
        // too.
        let slow = shift(1, 5, "b", Some((9, 9)));
        assert_eq!(
            verdict(&[slow.clone(), read(2, 3, 5, "a")]),
            Verdict::Linearizable
        );
        let back = [slow, read(2, 3, 9, "b"), read(4, 5, 5, "a")];
        assert_eq!(verdict(&back), Verdict::NotLinearizable);
    }

    #[test]
    fn unacknowledged_write_applies_at_most_once() {
        let lost = shift(1, 5, "b", None);
        assert_eq!(
            verdict(&[lost.clone(), read(2, 3, 5, "a")]),
            Verdict::Linearizable
        );
        assert_eq!(
            verdict(&[lost.clone(), read(2, 3, 7, "b")]),
            Verdict::Linearizable
        );
        let both = [lost.clone(), read(2, 3, 5, "a"), read(4, 5, 7, "b")];
        assert_eq!(verdict(&both), Verdict::Linearizable);
        let undone = [lost, read(2, 3, 7, "b"), read(4, 5, 5, "a")];
        assert_eq!(verdict(&undone), Verdict::NotLinearizable);
    }

    #[test]
    fn unacknowledged_write_never_overwrites_a_later_one() {
        let any = |called, to: &str, returned: Option<u64>| Operation {
            called,
            started: called,
            returned,
            request: RouteRequest::Shift(vec![("s".to_owned(), None, to.to_owned())]),
            response: returned.map(|at| RouteResponse::Changed(at + 5, routes(at + 5, to))),
        };
        let (lost, later) = (any(1, "b", None), any(3, "c", Some(4)));
        let before = [lost.clone(), later.clone(), read(5, 6, 9, "c")];
        assert_eq!(verdict(&before), Verdict::Linearizable);
        let after = [lost, later, read(5, 6, 10, "b")];
        assert_eq!(verdict(&after), Verdict::NotLinearizable);
    }

    #[test]
    fn writes_expecting_the_same_revision_cannot_both_succeed() {
        let both = [
            shift(1, 5, "b", Some((3, 8))),
            shift(2, 5, "c", Some((4, 9))),
        ];
        assert_eq!(verdict(&both), Verdict::NotLinearizable);
    }
}
