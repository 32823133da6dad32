//! Computes which instances a caller keeps although a view dropped them, independently of the
//! client.

use std::collections::BTreeMap;

use trimtab_registry::group::GroupState;
use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::policy::FallbackPolicy;
use trimtab_registry::view::ServiceView;
use trimtab_tests::simulated_caller::ConnectionState;

use crate::callers::Caller;
use crate::world::{SERVICES, World};

/// How long a caller keeps a dropped instance, in milliseconds. The value is that of
/// `trimtab_client`.
const RETENTION_TIME: u64 = 60_000;

/// Instances that a view dropped, by id.
pub(crate) type RetainedInstances = BTreeMap<String, RetainedInstance>;

#[derive(Debug, Clone)]
pub(crate) struct RetainedInstance {
    pub(crate) group: GroupName,
    pub(crate) address: String,
    pub(crate) capacity: u32,
    until: u64,
}

/// Whether the service is gone, or still has the group and has neither torn it down nor rolled it
/// back.
fn is_in_use(view: Option<&ServiceView>, group: &GroupName) -> bool {
    view.is_none_or(|view| {
        let mut groups = view.groups.iter();
        groups.any(|(name, state)| {
            name == group && !matches!(state, GroupState::Retiring | GroupState::RolledBack)
        })
    })
}

/// Whether the view lets the group get calls, at least as a fallback.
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

/// Whether there is a connection that has not broken since the registry last
/// listed the instance.
fn is_verified(caller: &Caller, service: usize, address: &str) -> bool {
    let connection = caller.connections[service].get(address);
    connection.is_some_and(|connection| {
        connection.state == ConnectionState::Connected && connection.is_verified
    })
}

/// Removes the instances that the caller no longer keeps, by this view and these connections.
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
    /// The instances that the next view of a caller drops, and that the caller keeps. `None`: the
    /// caller keeps no instance that any view dropped.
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
