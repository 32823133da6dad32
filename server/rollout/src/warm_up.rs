//! Decides whether warm-up could still explain a regression.

use crate::clock::Clock;
use crate::sides::Sides;
use crate::step::TREND;

/// A canary is still warming up if it improved by more than 10% relative to the control from one
/// [`TREND`] period to the next.
const IMPROVEMENT_RATIO: f64 = 0.9;

/// Returns whether the canary has been warm for two [`TREND`] periods without improving.
///
/// `latest` and `previous` are the values for those periods, where higher is worse.
pub(crate) fn has_ended(clock: &Clock, latest: Sides<f64>, previous: Sides<f64>) -> bool {
    // Compare the two canary-to-control ratios by cross-multiplying, since the control's values may
    // be 0.
    let has_improved =
        latest.canary * previous.control < IMPROVEMENT_RATIO * previous.canary * latest.control;
    clock.warm_intervals.min(clock.observed_intervals) >= 2 * TREND && !has_improved
}
