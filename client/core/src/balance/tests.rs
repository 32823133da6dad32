//! Tests that exercise the balancer as a whole.

mod properties;
mod regressions;
mod simulation;
