//! Computes which instances a caller may pick, independently of the client.

use std::collections::BTreeMap;

use trimtab_registry::group::GroupState;
use trimtab_registry::instance::Status;
use trimtab_registry::name::GroupName;
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::view::ServiceView;
use trimtab_tests::simulated_caller::ConnectionState;

use crate::callers::Caller;
use crate::vanished_instances::RetainedInstances;

/// The instances that are eligible for traffic.
#[derive(Debug)]
pub(crate) struct Expected {
    pub(crate) revision: u64,
    /// Whether traffic follows the route's weights rather than a fallback.
    pub(crate) weighted: bool,
    /// The groups that receive traffic.
    pub(crate) groups: BTreeMap<String, ServingGroup>,
    /// All groups with weight, including those that can't currently serve.
    pub(crate) weights: Vec<(String, u32)>,
}

/// A group that receives traffic.
#[derive(Debug)]
pub(crate) struct ServingGroup {
    pub(crate) weight: u32,
    pub(crate) has_connection: bool,
    /// The instances that may be picked.
    pub(crate) instances: Vec<Member>,
}

/// An instance as a caller sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) capacity: u32,
    pub(crate) is_ready: bool,
    pub(crate) state: ConnectionState,
    pub(crate) is_ejected: bool,
}

impl Member {
    /// Returns whether the instance is ready and connected.
    pub(crate) fn is_healthy(&self) -> bool {
        self.is_ready && self.state == ConnectionState::Connected
    }
}

impl ServingGroup {
    pub(crate) fn has(&self, id: &str) -> bool {
        self.instances.iter().any(|member| member.id == id)
    }
}

/// Computes which instances are eligible for traffic.
///
/// `held` contains the instances that the caller has retained after their removal from the view.
pub(crate) fn expect(
    revision: u64,
    view: Option<&ServiceView>,
    held: &RetainedInstances,
    caller: &Caller,
    service: usize,
) -> Expected {
    let weights = &caller.picks[service].weights;
    let weight = |name: &GroupName| weights.get(name.as_ref()).copied().unwrap_or(0);
    let policy = view.map_or_else(RoutePolicy::default, |view| view.route.policy);
    let mut groups: BTreeMap<&GroupName, GroupState> = BTreeMap::new();
    // A retained instance's group may be gone from the view. It was serving, so treat it as
    // standby.
    groups.extend(
        held.values()
            .map(|holding| (&holding.group, GroupState::Standby)),
    );
    let of_view = view.into_iter().flat_map(|view| view.groups.iter());
    groups.extend(of_view.map(|(name, state)| (name, *state)));
    let weighted = groups.keys().map(|name| (name.to_string(), weight(name)));
    let mut expected = Expected {
        revision,
        weighted: false,
        weights: weighted.filter(|(_, weight)| *weight > 0).collect(),
        groups: BTreeMap::new(),
    };
    let level_of = |name: &GroupName, state: GroupState| match state {
        _ if weight(name) > 0 => 0,
        GroupState::Active | GroupState::Standby => 1,
        GroupState::Dark => 2,
        GroupState::Retiring => 3,
        GroupState::Withdrawn => 4,
        GroupState::Remote | GroupState::RolledBack | GroupState::TornDown => 5,
    };
    let levels = match policy.fallback {
        FallbackPolicy::None => vec![0],
        FallbackPolicy::Standby => vec![0, 1, 3],
        FallbackPolicy::Dark => vec![0, 1, 2, 3, 4],
    };
    for level in levels {
        for (name, state) in &groups {
            if level_of(name, *state) != level {
                continue;
            }
            let members = members(view, name, held, caller, service);
            let serving_group = serving_group(weight(name), &members);
            expected
                .groups
                .extend(serving_group.map(|group| (name.to_string(), group)));
        }
        if !expected.groups.is_empty() {
            expected.weighted = level == 0;
            break;
        }
    }
    expected
}

/// Returns a group's ready, suspect and retained instances for which the caller maintains a
/// connection.
fn members(
    view: Option<&ServiceView>,
    group: &GroupName,
    held: &RetainedInstances,
    caller: &Caller,
    service: usize,
) -> Vec<Member> {
    let is_ejected = |id: &str| caller.picks[service].ejected.contains(id);
    let of_view = view.into_iter().flat_map(|view| view.instances.iter());
    let mut members: Vec<Member> = of_view
        .filter(|instance| instance.group() == group)
        .filter(|instance| matches!(instance.status(), Status::Ready | Status::Suspect))
        .filter_map(|instance| {
            let state = caller.state_of(service, instance.address().as_str())?;
            Some(Member {
                id: instance.id().to_string(),
                capacity: instance.capacity(),
                is_ready: instance.status() == Status::Ready,
                state,
                is_ejected: is_ejected(instance.id().as_ref()),
            })
        })
        .collect();
    let held = held.iter().filter(|(_, holding)| holding.group == *group);
    members.extend(held.filter_map(|(id, holding)| {
        Some(Member {
            id: id.clone(),
            capacity: holding.capacity,
            is_ready: false,
            state: caller.state_of(service, &holding.address)?,
            is_ejected: is_ejected(id),
        })
    }));
    members
}

/// Selects a group's eligible instances, or returns `None` if all of them are disconnected.
fn serving_group(weight: u32, candidates: &[Member]) -> Option<ServingGroup> {
    if candidates
        .iter()
        .all(|member| member.state == ConnectionState::Disconnected)
    {
        return None;
    }
    let connected = || {
        candidates
            .iter()
            .filter(|member| member.state == ConnectionState::Connected)
    };
    let is_preferred = |member: &&Member| member.is_healthy() && !member.is_ejected;
    let whole: u32 = connected().map(|member| member.capacity).sum();
    let preferred: u32 = connected()
        .filter(is_preferred)
        .map(|member| member.capacity)
        .sum();
    let panics = connected().any(|member| member.is_ready) && 2 * preferred < whole;
    let all = panics || !connected().any(|member| member.is_ready);
    let instances = connected().filter(|member| all || is_preferred(member));
    Some(ServingGroup {
        weight,
        has_connection: connected().next().is_some(),
        instances: instances.cloned().collect(),
    })
}
