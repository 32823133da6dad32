//! The leases of instances: their last keepalives, and which leases expire. The leader decides.
//!
//! A lease becomes SUSPECT two thirds of its TTL after the last keepalive. It becomes SUSPECT
//! earlier if no keepalive follows one of these events: its keepalive stream broke, or another
//! process registered the address of the instance. It expires when its TTL is over, and only if it
//! was SUSPECT before.
//!
//! Deadlines are in memory, and only the leader checks them. It proposes the results as
//! [`trimtab_registry::command::Command::ExpireLeases`]; they take effect when that command is
//! applied. A new leader does not know earlier keepalives, so each lease gets a full TTL.
//!
//! Nothing here reads a clock: each call has the [`LeaseTime`] as an argument.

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

/// Settings of lease expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseSettings {
    /// Time after a keepalive stream broke in which the instance must send a keepalive to another
    /// replica. Otherwise it becomes SUSPECT.
    pub break_grace: Duration,
    /// When another process registered the address of an instance, the instance must send a
    /// keepalive within this time.
    pub address_grace: Duration,
    /// Mass-expiry protection delays removals for this time at most. Zero turns it off.
    pub mass_expiry_hold: Duration,
    /// Mass-expiry protection starts when more than this percentage of the instances of a service,
    /// a zone or a replica are silent.
    pub mass_expiry_percent: u32,
    /// Minimum number of silent instances for mass-expiry protection. One or two instances may have
    /// ended on their own.
    pub mass_expiry_min: u32,
    /// Time after which a proposal without a result is made again.
    pub retry: Duration,
}

impl Default for LeaseSettings {
    fn default() -> Self {
        Self {
            break_grace: Duration::from_millis(500),
            address_grace: Duration::from_secs(2),
            mass_expiry_hold: Duration::from_secs(60),
            mass_expiry_percent: 50,
            mass_expiry_min: 3,
            retry: Duration::from_secs(2),
        }
    }
}
