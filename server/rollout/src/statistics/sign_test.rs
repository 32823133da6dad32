//! The sign test (Arbuthnot, 1710): whether the canary is worse in too many intervals for chance.
//!
//! Each interval counts once, so one pause or one slow call cannot decide.

/// With fewer intervals, no result is beyond chance.
pub(crate) const INTERVALS_MIN: usize = 10;

/// One-sided.
const CHANCE: f64 = 0.001;

/// Takes a figure of the canary and of the control for each interval, at most 1,000. Higher is
/// worse. Intervals with equal figures are left out.
pub(crate) fn is_worse(pairs: impl Iterator<Item = [f64; 2]>) -> bool {
    let (mut better, mut all) = (0, 0);
    for [canary, control] in pairs.filter(|[canary, control]| canary != control) {
        better += i32::from(canary < control);
        all += 1;
    }
    // The binomial probability of being better at most so often.
    let (mut term, mut sum) = (0.5_f64.powi(all), 0.0);
    for count in 0..=better {
        sum += term;
        term *= f64::from(all - count) / f64::from(count + 1);
    }
    sum < CHANCE
}

#[cfg(test)]
mod tests {
    #[test]
    fn critical_values_are_those_of_the_binomial_distribution() {
        for (all, critical) in [(10, 10), (20, 18), (60, 43)] {
            let is_worse = |worse| super::is_worse((0..all).map(|at| [f64::from(at < worse), 0.5]));
            assert!(is_worse(critical) && !is_worse(critical - 1), "{all}");
        }
    }
}
