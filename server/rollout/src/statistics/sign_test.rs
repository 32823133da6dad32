//! The sign test (Arbuthnot, 1710), which checks whether the canary is worse in significantly more
//! than half of the intervals.
//!
//! Every interval counts equally, so a single stall or slow request can't decide the result.

use crate::sides::Sides;

/// Returns the one-sided p-value for the canary having higher values than the control.
///
/// Ties are ignored. For identical releases, each remaining interval is a fair coin toss, so the
/// result is the binomial probability of at most `wins` canary wins in `trials` tosses.
///
/// Pass at most 1,000 intervals. The first term is 0.5^n, which underflows `f64` soon after that.
pub(crate) fn p_value(intervals: &[Sides<f64>]) -> f64 {
    let mut wins = 0;
    let mut trials = 0;
    for Sides { canary, control } in intervals {
        wins += i32::from(canary < control);
        trials += i32::from(canary != control);
    }

    // `term` is the probability that the canary is better in exactly `count` intervals. Deriving
    // each term from the previous one avoids factorials.
    let mut term = 0.5_f64.powi(trials);
    let mut sum = 0.0;
    for count in 0..=wins {
        sum += term;
        term *= f64::from(trials - count) / f64::from(count + 1);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_values_match_the_binomial_distribution() {
        for (all, critical) in [(10, 10), (20, 18), (60, 43)] {
            let is_worse = |worse| {
                let intervals = (0..all).map(|at| Sides::new(f64::from(at < worse), 0.5));
                p_value(&Vec::from_iter(intervals)) < 0.001
            };
            assert!(is_worse(critical) && !is_worse(critical - 1), "{all}");
        }
    }
}
