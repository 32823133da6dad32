//! An independent model of which instances a caller retains after their removal from the view.

use std::collections::BTreeMap;

use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::policy::FallbackPolicy;
use trimtab_registry::view::ServiceView;
use trimtab_tests::simulated_caller::ConnectionState;

use crate::callers::Caller;
use crate::world::{SERVICES, World};

/// How long a caller retains a removed instance in milliseconds, matching `trimtab_client`.
const RETENTION_TIME: u64 = 60_000;

/// Retained instances by ID.
pub(crate) type RetainedInstances = BTreeMap<String, RetainedInstance>;

#[derive(Debug, Clone)]
pub(crate) struct RetainedInstance {
    pub(crate) group: GroupName,
    pub(crate) address: String,
    pub(crate) capacity: u32,
    until: u64,
}

/// Returns whether a group's instances may be retained: either the whole service is gone, or the
/// group exists and isn't retiring or rolled back.
fn is_in_use(view: Option<&ServiceView>, group: &GroupName) -> bool {
    view.is_none_or(|view| {
        let mut groups = view.groups.iter();
        groups.any(|(name, state)| {
            name == group && !matches!(state, GroupState::Retiring | GroupState::RolledBack)
        })
    })
}

/// Returns whether a group may receive traffic, even if only as a fallback.
fn may_get_requests(view: &ServiceView, group: &GroupName) -> bool {
    let is_rolled_back = (view.groups).contains(&(group.clone(), GroupState::RolledBack));
    let has_fallback = view.route.policy.fallback != FallbackPolicy::None;
    !is_rolled_back && (has_fallback || view.route.weights.get(group) > 0)
}

fn instances(view: Option<&ServiceView>) -> impl Iterator<Item = &Instance> {
    let instances = view.into_iter().flat_map(|view| view.instances.iter());
    instances.map(|instance| &**instance)
}

fn has(view: Option<&ServiceView>, id: &str) -> bool {
    instances(view).any(|instance| instance.id().to_string() == id)
}

/// Returns whether the connection to `address` has stayed up since the registry last listed it.
fn is_verified(caller: &Caller, service: usize, address: &str) -> bool {
    let connection = caller.connections[service].get(address);
    connection.is_some_and(|connection| {
        connection.state == ConnectionState::Connected && connection.is_verified
    })
}

/// Drops instances that the caller should no longer retain, given its view and connections.
pub(crate) fn prune_retained(
    held: &mut RetainedInstances,
    view: Option<&ServiceView>,
    caller: &Caller,
    service: usize,
    now: u64,
) {
    held.retain(|id, holding| {
        is_verified(caller, service, &holding.address)
            && now < holding.until
            && !has(view, id)
            && is_in_use(view, &holding.group)
    });
}

impl World {
    /// Returns the instances that a caller should start retaining when it applies its next view.
    ///
    /// Returns `None` if that view reports address reuse, which discards all retained instances.
    pub(crate) fn missed(&self, number: usize, service: usize) -> Option<RetainedInstances> {
        let caller = &self.callers[number];
        let name = ServiceName::parse(SERVICES[service]).expect("a name");
        let used = caller.core.used(SERVICES[service]);
        let (known, _) = caller.core.received(SERVICES[service]);
        let next = self.ledger.view_at(&name, known);
        if next.is_some_and(|next| next.address_reuse.0 > used) {
            return None;
        }
        let current = self.ledger.view_at(&name, used);
        let dropped = instances(current)
            .filter(|instance| current.is_some_and(|view| may_get_requests(view, instance.group())))
            .filter(|instance| {
                instance.status() == Status::Ready && !has(next, instance.id().as_ref())
            })
            .filter(|instance| is_in_use(next, instance.group()))
            .filter(|instance| is_verified(caller, service, instance.address().as_str()));
        let missed = dropped.map(|instance| {
            let holding = RetainedInstance {
                group: instance.group().clone(),
                address: instance.address().to_string(),
                capacity: instance.capacity(),
                until: self.now + RETENTION_TIME,
            };
            (instance.id().to_string(), holding)
        });
        Some(missed.collect())
    }
}
