//! Instance leases: keepalive tracking and expiry.
//!
//! A lease becomes suspect after two thirds of its TTL without a keepalive. A shorter grace period
//! applies when its keepalive stream breaks or another process registers the same address. The
//! lease expires after the full TTL, and always becomes suspect first.
//!
//! Instances send keepalives to any replica (`keepalive`), and followers batch them to the leader
//! (`forward`). The leader checks its in-memory deadlines and proposes
//! [`trimtab_registry::command::Command::ExpireLeases`], which takes effect once applied. A new
//! leader hasn't seen earlier keepalives, so it gives each lease a full TTL.
//!
//! [`Leases`] and [`Lessor`] take time as an argument instead of reading a clock, which lets the
//! simulation drive them. In production, `lessor_task` does.

use std::time::Duration;

pub use self::clock::{LeaseClock, LeaseTime};
pub use self::expiry::Leases;
pub use self::lessor::Lessor;

mod clock;
mod expiry;
mod expiry_stats;
pub mod forward;
pub mod keepalive;
mod lessor;
pub mod lessor_task;
pub mod mass_expiry_guard;
mod pause_detector;
pub(crate) mod retirement;
mod state;
mod table;
#[cfg(test)]
mod tests;

/// Lease expiry settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseSettings {
    /// After its stream breaks, an instance becomes suspect unless it sends a keepalive within this
    /// time.
    pub break_grace: Duration,
    /// An instance must send a keepalive within this time if another process registers the same
    /// address.
    pub address_grace: Duration,
    /// Maximum time that mass-expiry protection delays a removal. Zero disables protection.
    pub mass_expiry_hold: Duration,
    /// How long to wait for a proposal to be applied before retrying it.
    pub retry: Duration,
}

impl Default for LeaseSettings {
    fn default() -> Self {
        Self {
            break_grace: Duration::from_millis(500),
            address_grace: Duration::from_secs(2),
            mass_expiry_hold: Duration::from_secs(60),
            retry: Duration::from_secs(2),
        }
    }
}
