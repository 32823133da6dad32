//! The view of one service for callers, at one revision.

use std::sync::Arc;

use crate::model::group::GroupState;
use crate::model::instances::Instances;
use crate::model::name::{GroupName, ServiceName};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::timestamp::Timestamp;

/// The route, groups and instances of one service at one revision. A clone only
/// copies pointers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceView {
    /// The name callers use.
    pub service: ServiceName,
    /// The service that the group belongs to, if this is the view of a single
    /// group (`GROUP.SERVICE`).
    pub group_of: Option<ServiceName>,
    /// The revision of the last change of the service.
    pub revision: Revision,
    /// The current route.
    pub route: Arc<Route>,
    /// The route that callers follow instead of `route`. Set while `route` was
    /// restored from a snapshot and has a group without a READY instance. It is
    /// the newest route that instances reported, reduced to groups with a READY
    /// instance.
    pub fallback_route: Option<Arc<Route>>,
    /// The revision of the last change of the route. Requests that change the
    /// route can expect this revision.
    pub route_revision: Revision,
    /// The time of the first registration. Set if `route` still has the weights from a first registration,
    /// here or in a lost cluster.
    pub first_registration_at: Option<Timestamp>,
    /// The groups with weight in the service, from the oldest release to the newest.
    pub release_order: Vec<GroupName>,
    /// While the calls are split: the ready capacity of the last group that had all of them.
    pub baseline: Option<u64>,
    /// Every group, sorted by name.
    pub groups: Vec<(GroupName, GroupState)>,
    /// Every instance, sorted by id.
    pub instances: Instances,
    /// The last revision at which an instance was removed whose address may now belong to another
    /// process: another process had registered it, or the instance was synced. 0: never.
    pub address_reuse: Revision,
    /// The group that a rollout judges, from its first step until its analysis ends.
    pub canary: Option<GroupName>,
}

impl ServiceView {
    /// The view for callers that use the name `GROUP.SERVICE`. It has only this
    /// group, with all weight, and no rules. Case is ignored. `None` if the group does not exist.
    pub fn for_group(&self, group: &GroupName) -> Option<ServiceView> {
        let mut names = self.groups.iter().map(|(name, _)| name);
        let group = names.find(|name| name.eq_ignore_case(group))?;
        let route = Route::single(group.clone(), self.route.policy);
        Some(ServiceView {
            service: self.service.for_group(group)?,
            group_of: Some(self.service.clone()),
            route: Arc::new(route),
            fallback_route: None,
            canary: None,
            groups: vec![(group.clone(), GroupState::Active)],
            instances: self.instances.for_group(group),
            ..self.clone()
        })
    }

    /// The route that callers follow.
    pub fn effective_route(&self) -> &Arc<Route> {
        self.fallback_route.as_ref().unwrap_or(&self.route)
    }
}
