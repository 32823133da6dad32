//! Views: the per-service snapshots that are sent to callers.

use std::sync::Arc;

use crate::model::deploy::KnownDeploy;
use crate::model::group::GroupState;
use crate::model::instances::Instances;
use crate::model::name::{GroupName, ServiceName};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::timestamp::Timestamp;

/// A service's route, groups and instances at one revision. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceView {
    /// The name that callers subscribe to.
    pub service: ServiceName,
    /// The parent service, if this is a single-group (`GROUP.SERVICE`) view.
    pub group_of: Option<ServiceName>,
    /// The revision at which the service last changed.
    pub revision: Revision,
    /// The current route.
    pub route: Arc<Route>,
    /// A temporary override for `route` after a snapshot restore.
    ///
    /// Set while a weighted group in the restored route has no READY instances. The override is the
    /// latest route that instances have reported, limited to groups with a READY instance.
    pub fallback_route: Option<Arc<Route>>,
    /// The revision at which the route last changed, for use in conditional updates.
    pub route_revision: Revision,
    /// When the service first registered, in this cluster or a previous one. Only set while `route`
    /// is still the one created by that registration.
    pub first_registration_at: Option<Timestamp>,
    /// The latest deploy.
    pub deploy: Option<KnownDeploy>,
    /// The ready capacity that served all traffic just before the current traffic split began. Only
    /// set during a split.
    pub baseline: Option<u64>,
    /// Every group, sorted by name.
    pub groups: Vec<(GroupName, GroupState)>,
    /// Every instance, sorted by ID.
    pub instances: Instances,
    /// The last revision that removed a displaced or synced instance, or 0 if there was none.
    ///
    /// Another process may now be using that instance's address, so callers must not use instances
    /// from an older view as a last resort.
    pub address_reuse: Revision,
    /// The group under canary analysis, from a rollout's first step until its analysis ends.
    pub canary: Option<GroupName>,
}

impl ServiceView {
    /// Returns the `GROUP.SERVICE` view, which has no rules and sends all traffic to `group`.
    ///
    /// The lookup is case-insensitive. Returns `None` if the group doesn't exist or the combined
    /// name is too long.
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

    /// Returns the route that callers should follow.
    pub fn effective_route(&self) -> &Arc<Route> {
        self.fallback_route.as_ref().unwrap_or(&self.route)
    }
}
