//! The sign test (Arbuthnot, 1710): whether the canary is worse in too many intervals for chance.
//!
//! Each interval counts once, so one pause or one slow call cannot decide.

use crate::sides::Sides;

/// Takes the values of each interval, at most 1,000. Higher is worse. Returns the one-sided
/// probability that an equal release is better so seldom. Intervals with equal values are left out.
pub(crate) fn chance(intervals: &[Sides<f64>]) -> f64 {
    let mut better = 0;
    let mut all = 0;
    for Sides { canary, control } in intervals {
        better += i32::from(canary < control);
        all += i32::from(canary != control);
    }

    let mut term = 0.5_f64.powi(all);
    let mut sum = 0.0;
    for count in 0..=better {
        sum += term;
        term *= f64::from(all - count) / f64::from(count + 1);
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
                chance(&Vec::from_iter(intervals)) < 0.001
            };
            assert!(is_worse(critical) && !is_worse(critical - 1), "{all}");
        }
    }
}
