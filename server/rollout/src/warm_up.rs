//! Decides whether a mean that is too high can still be that of a canary that warms up.

use crate::clock::Clock;
use crate::sides::Sides;
use crate::step::TREND;

/// A canary is still warming up if its last [`TREND`] is a tenth better than the one before.
const IMPROVEMENT_RATIO: f64 = 0.9;

/// Whether the canary has been warm for some minutes, and has not improved in them. `last` and
/// `before` are the values of the last two periods of a [`TREND`], and higher ones are worse.
pub(crate) fn has_ended(clock: &Clock, last: Sides<f64>, before: Sides<f64>) -> bool {
    // This compares the canary's ratios to the control in both periods. It multiplies instead of
    // dividing, because the control's values may be 0.
    let has_improved =
        last.canary * before.control < IMPROVEMENT_RATIO * before.canary * last.control;
    clock.warm.min(clock.seen) >= 2 * TREND && !has_improved
}
