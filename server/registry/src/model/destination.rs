//! Decides which groups of a service get its calls.
//!
//! The guards, the alarms, xDS, DNS and the link all use this rule. The client crate applies the
//! same one to its own connections, in `client/core/src/balance/fallback.rs`.

use crate::model::group_state::GroupState;
use crate::model::policy::FallbackPolicy;

/// Which kind of groups carries the calls, in the order of preference.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Level {
    /// Groups with weight.
    Weighted,
    /// Groups that had weight before.
    Standby,
    /// Groups that never had weight.
    Dark,
    /// Groups being torn down.
    Retiring,
    /// Groups with the instances of another region.
    Remote,
    /// No instance can be called.
    Nothing,
}

/// The groups that get the calls of a service.
#[derive(Debug)]
pub struct Destination<G> {
    /// The level of the groups that get the calls.
    pub level: Level,
    /// The groups that get the calls. Empty at [`Level::Nothing`].
    pub groups: Vec<G>,
}

impl Level {
    /// The level at which a group gets calls. It is [`Level::Nothing`] if the group was rolled
    /// back, or if the policy forbids a fallback to it.
    pub fn new(state: GroupState, weight: u32, policy: FallbackPolicy) -> Self {
        match state {
            _ if weight > 0 => Self::Weighted,
            _ if !policy.allows(state) => Self::Nothing,
            GroupState::Standby | GroupState::Active => Self::Standby,
            GroupState::Dark => Self::Dark,
            GroupState::Retiring => Self::Retiring,
            GroupState::Remote => Self::Remote,
            GroupState::RolledBack | GroupState::TornDown => Self::Nothing,
        }
    }
}

impl<G> Destination<G> {
    /// Chooses among the groups that have an instance which can be called, each with its level.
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
