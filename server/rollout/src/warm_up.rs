//! Decides whether warm-up could still explain a regression.

use crate::clock::Clock;
use crate::sides::Sides;
use crate::step::TREND;

/// A canary is still warming up if it improved by more than 10% relative to the control from one
/// [`TREND`] period to the next.
const IMPROVEMENT_RATIO: f64 = 0.9;

/// Returns whether the canary has been warm for two [`TREND`] periods without improving.
///
/// `last` and `before` are the values for those periods, where higher is worse.
pub(crate) fn has_ended(clock: &Clock, last: Sides<f64>, before: Sides<f64>) -> bool {
    // Compare the two canary-to-control ratios by cross-multiplying, since the control's values may
    // be 0.
    let has_improved =
        last.canary * before.control < IMPROVEMENT_RATIO * before.canary * last.control;
    clock.warm.min(clock.seen) >= 2 * TREND && !has_improved
}
