//! The sign test (Arbuthnot, 1710): whether the canary is worse in too many intervals for chance.
//!
//! Each interval counts once, so one pause or one slow call cannot decide.

use crate::sides::Sides;

/// Returns the probability that chance alone makes the canary look at least this bad (the one-sided
/// p-value). `intervals` has the values of both releases in each interval, and a higher value is
/// worse. Intervals with equal values are left out.
///
/// If the releases are equal, each interval is a toss of a fair coin. So the result is the binomial
/// sum: the probability of at most `better` heads in `unequal` tosses.
///
/// Pass at most 1,000 intervals. The first term of the sum is 0.5 to the power of their number,
/// which underflows an `f64` a little beyond that.
pub(crate) fn p_value(intervals: &[Sides<f64>]) -> f64 {
    let mut better = 0;
    let mut unequal = 0;
    for Sides { canary, control } in intervals {
        better += i32::from(canary < control);
        unequal += i32::from(canary != control);
    }

    // `term` is the probability that the canary is better in exactly `count` intervals. Each term
    // follows from the one before, so no factorial is needed.
    let mut term = 0.5_f64.powi(unequal);
    let mut sum = 0.0;
    for count in 0..=better {
        sum += term;
        term *= f64::from(unequal - count) / f64::from(count + 1);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_values_are_those_of_the_binomial_distribution() {
        for (all, critical) in [(10, 10), (20, 18), (60, 43)] {
            let is_worse = |worse| {
                let intervals = (0..all).map(|at| Sides::new(f64::from(at < worse), 0.5));
                p_value(&Vec::from_iter(intervals)) < 0.001
            };
            assert!(is_worse(critical) && !is_worse(critical - 1), "{all}");
        }
    }
}
