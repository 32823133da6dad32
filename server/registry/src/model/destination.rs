//! Determines which groups receive a service's traffic, taking fallback into account.
//!
//! This logic is shared by guards, alarms, xDS, DNS and links. It must match the client's
//! implementation in `client/core/src/balance/fallback.rs`.

use crate::model::group_state::GroupState;
use crate::model::policy::FallbackPolicy;

/// A fallback tier, from most to least preferred.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Level {
    /// Groups with weight.
    Weighted,
    /// Groups that previously had weight.
    Standby,
    /// Groups that never had weight.
    Dark,
    /// Groups being torn down.
    Retiring,
    /// Groups that an operator moved traffic away from.
    Withdrawn,
    /// Groups imported from another region.
    Remote,
    /// No instance is available.
    Nothing,
}

/// The groups that receive a service's traffic.
#[derive(Debug)]
pub struct Destination<G> {
    /// The most preferred tier that has a usable instance.
    pub level: Level,
    /// The usable groups in that tier. Empty for [`Level::Nothing`].
    pub groups: Vec<G>,
}

impl Level {
    /// Returns a group's fallback tier.
    ///
    /// This is [`Level::Nothing`] if the group was rolled back or torn down, or if the policy
    /// doesn't allow falling back to it.
    pub fn new(state: GroupState, weight: u32, policy: FallbackPolicy) -> Self {
        match state {
            _ if weight > 0 => Self::Weighted,
            _ if !policy.allows(state) => Self::Nothing,
            GroupState::Standby | GroupState::Active => Self::Standby,
            GroupState::Dark => Self::Dark,
            GroupState::Retiring => Self::Retiring,
            GroupState::Withdrawn => Self::Withdrawn,
            GroupState::Remote => Self::Remote,
            GroupState::RolledBack | GroupState::TornDown => Self::Nothing,
        }
    }
}

impl<G> Destination<G> {
    /// Selects the groups in the most preferred tier, given all groups that have a usable instance.
    pub fn among(usable: impl IntoIterator<Item = (G, Level)>) -> Self {
        let mut destination = Self {
            level: Level::Nothing,
            groups: Vec::new(),
        };
        for (group, level) in usable {
            if level < destination.level {
                destination.level = level;
                destination.groups.clear();
            }
            if level == destination.level && level != Level::Nothing {
                destination.groups.push(group);
            }
        }
        destination
    }
}
