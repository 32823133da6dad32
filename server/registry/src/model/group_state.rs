//! Group lifecycle states.

use std::fmt;

/// The state of a group, derived from its weight and its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GroupState {
    /// Never had weight.
    Dark,
    /// Currently has weight.
    Active,
    /// Lost its traffic to a deployed release, and regains it in a rollback.
    Standby,
    /// Lost its traffic in some other way, such as an emergency switch. The last local fallback.
    Withdrawn,
    /// Was rolled back. Receives no traffic, even as a fallback, until an operator redeploys it.
    RolledBack,
    /// Being torn down.
    Retiring,
    /// Imported from another region by a link. Never has weight, and only receives traffic as a
    /// last resort.
    Remote,
    /// Has the same name as a group that was torn down. A supervisor may have restarted the old
    /// release, so this group, unlike a dark group, receives no fallback traffic.
    TornDown,
}

impl fmt::Display for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            GroupState::Dark => "DARK",
            GroupState::Active => "ACTIVE",
            GroupState::Standby => "STANDBY",
            GroupState::Withdrawn => "WITHDRAWN",
            GroupState::RolledBack => "ROLLED_BACK",
            GroupState::Retiring => "RETIRING",
            GroupState::Remote => "REMOTE",
            GroupState::TornDown => "TORN_DOWN",
        })
    }
}
