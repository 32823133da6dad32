//! One service: its groups, instances, route and the history of its route.

mod replaced;
pub(crate) mod rollback_point;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::model::command::{Change, KnownRoute};
use crate::model::drain::Drain;
use crate::model::event::Event;
use crate::model::group::{Group, GroupState, Tally};
use crate::model::history::{ChangeKind, RouteChange};
use crate::model::instance::{Instance, Status};
use crate::model::instances::Instances;
use crate::model::limits::{GROUPS_MAX, HISTORY_MAX};
use crate::model::name::{GroupName, InstanceId, ServiceName};
use crate::model::request_record::RequestRecord;
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::rollback_point::LastRaise;
use crate::model::timestamp::Timestamp;
use crate::model::view::ServiceView;

/// A service with its groups, instances, route and history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub(crate) name: ServiceName,
    pub(crate) revision: Revision,
    /// The current route. `None` until an instance is READY, and while the last instances of a
    /// service that has ended are leaving.
    pub(crate) route: Option<Arc<Route>>,
    pub(crate) route_revision: Revision,
    /// The newest known route of the lost cluster. Set only while the current
    /// route was restored from a snapshot.
    pub(crate) known_route: Option<Arc<KnownRoute>>,
    /// Whether an operator asked for the route that the service had already. A reported route then
    /// cannot replace it.
    pub(crate) is_confirmed: bool,
    /// The ready capacity of the last single group, at the time when a second
    /// group got weight.
    pub(crate) baseline: Option<u64>,
    pub(crate) groups: BTreeMap<GroupName, Group>,
    /// The rollbacks of groups that were removed since, by group. A restarted instance can create
    /// the group again.
    pub(crate) removed_rollbacks: BTreeMap<GroupName, Arc<RouteChange>>,
    /// The last [`GROUPS_MAX`] torn-down names that have had no weight since, oldest first.
    pub(crate) torn_down: VecDeque<GroupName>,
    pub(crate) instances: Instances,
    /// The changes of the route that are kept, oldest first.
    pub(crate) history: VecDeque<Arc<RouteChange>>,
    /// The change that a rollback undoes if it names no group.
    pub(crate) last_raise: Option<LastRaise>,
    /// Changes by operators that left the route as it was, oldest first.
    pub(crate) other_changes: VecDeque<Arc<RouteChange>>,
    /// The drains by operators, by instance id.
    pub(crate) drains: BTreeMap<InstanceId, Drain>,
    /// Answered requests of operators, oldest first.
    pub(crate) requests: VecDeque<Arc<RequestRecord>>,
    /// The revision after which `requests` is complete. Earlier requests may have been dropped.
    pub(crate) requests_since: Revision,
    /// See [`ServiceView::address_reuse`].
    pub(crate) address_reuse: Revision,
    /// See [`ServiceView::canary`].
    pub(crate) canary: Option<GroupName>,
}

/// A planned route that does not apply yet.
#[derive(Debug)]
pub(crate) struct NewRoute {
    pub(crate) route: Arc<Route>,
    pub(crate) kind: ChangeKind,
    /// For a rollback: the change that first created this route, or its
    /// weights.
    pub(crate) restored: Option<Revision>,
}

impl Service {
    /// The name callers use.
    pub fn name(&self) -> &ServiceName {
        &self.name
    }

    /// The revision of the last change of the service.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The current route. `None` until an instance is READY, and while the last instances of a
    /// service that has ended are leaving.
    pub fn route(&self) -> Option<&Arc<Route>> {
        self.route.as_ref()
    }

    /// The revision of the last change of the route.
    pub fn route_revision(&self) -> Revision {
        self.route_revision
    }

    /// All groups, by name.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &Group> {
        self.groups.values()
    }

    /// The group with this name.
    pub fn group(&self, name: &GroupName) -> Option<&Group> {
        self.groups.get(name)
    }

    /// The state of a group, if it exists.
    pub fn group_state(&self, name: &GroupName) -> Option<GroupState> {
        let group = self.groups.get(name)?;
        if group.retiring {
            return Some(GroupState::Retiring);
        }
        Some(self.state_for_callers(group))
    }

    /// The state of a group in views. A group stays rolled back during its teardown, so that it
    /// gets no fallback calls.
    pub(crate) fn state_for_callers(&self, group: &Group) -> GroupState {
        if group.name.is_remote() {
            GroupState::Remote
        } else if group.rolled_back_by.is_some() {
            GroupState::RolledBack
        } else if group.retiring {
            GroupState::Retiring
        } else if self.weight(&group.name) > 0 {
            GroupState::Active
        } else if group.had_weight && !group.was_undone {
            GroupState::Standby
        } else if self.torn_down.contains(&group.name) && !self.is_in_route(&group.name) {
            GroupState::TornDown
        } else {
            GroupState::Dark
        }
    }

    /// A group's share in parts per 10,000.
    pub fn weight(&self, group: &GroupName) -> u32 {
        self.route
            .as_ref()
            .map_or(0, |route| route.weights.get(group))
    }

    /// All instances, by id.
    pub fn instances(&self) -> impl ExactSizeIterator<Item = &Arc<Instance>> {
        self.instances.iter()
    }

    /// The instances that are not synced, by id.
    pub fn leased_instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances()
            .filter(|instance| instance.origin().is_none())
    }

    /// The instance with this id.
    pub fn instance(&self, id: &InstanceId) -> Option<&Arc<Instance>> {
        self.instances.get(id)
    }

    /// Whether an instance is about to stop: it is draining, or its group is being torn down.
    pub fn is_leaving(&self, instance: &Instance) -> bool {
        let group = self.groups.get(instance.group());
        instance.status() == Status::Draining || group.is_some_and(|group| group.retiring)
    }

    /// The changes of the route that are kept, newest first.
    pub fn history(&self) -> impl ExactSizeIterator<Item = &Arc<RouteChange>> {
        self.history.iter().rev()
    }

    /// Changes by operators that left the route as it was, newest first.
    pub fn other_changes(&self) -> impl ExactSizeIterator<Item = &Arc<RouteChange>> {
        self.other_changes.iter().rev()
    }

    /// The number of instances of each group by status.
    pub fn tally(&self) -> BTreeMap<GroupName, Tally> {
        let mut tallies: BTreeMap<GroupName, Tally> = self
            .groups
            .keys()
            .map(|name| (name.clone(), Tally::default()))
            .collect();

        for instance in self.instances.iter() {
            if let Some(tally) = tallies.get_mut(instance.group()) {
                tally.count(instance);
            }
        }
        tallies
    }

    /// The view for callers. `None` if the service has no route.
    pub fn view(&self) -> Option<ServiceView> {
        let route = Arc::clone(self.route.as_ref()?);
        Some(ServiceView {
            service: self.name.clone(),
            group_of: None,
            revision: self.revision,
            release_order: self.release_order(&route),
            baseline: self.baseline,
            route,
            fallback_route: self.fallback_route(),
            route_revision: self.route_revision,
            first_registration_at: self.first_registration_at(),
            groups: self
                .groups
                .values()
                .map(|group| (group.name.clone(), self.state_for_callers(group)))
                .collect(),
            instances: self.instances.clone(),
            address_reuse: self.address_reuse,
            canary: self.canary.clone(),
        })
    }

    fn first_registration_at(&self) -> Option<Timestamp> {
        let newest = self.history.back()?;
        match newest.kind {
            ChangeKind::Created => Some(newest.at),
            ChangeKind::Recovered {
                first_registration_at,
                ..
            } => first_registration_at,
            _ => None,
        }
    }

    /// Creates a service without groups and without a route.
    pub(crate) fn new(name: ServiceName, at: Revision) -> Self {
        Self {
            name,
            revision: Revision::default(),
            route: None,
            route_revision: Revision::default(),
            known_route: None,
            is_confirmed: false,
            baseline: None,
            groups: BTreeMap::new(),
            removed_rollbacks: BTreeMap::new(),
            torn_down: VecDeque::new(),
            instances: Instances::default(),
            history: VecDeque::new(),
            last_raise: None,
            other_changes: VecDeque::new(),
            drains: BTreeMap::new(),
            requests: VecDeque::new(),
            requests_since: at,
            address_reuse: Revision::default(),
            canary: None,
        }
    }

    /// The group to remove if there is no room for another one: the oldest
    /// group that has no weight, no rules and no instances.
    pub(crate) fn evictable_group(&self) -> Option<&GroupName> {
        self.groups
            .values()
            .filter(|group| group.instances == 0 && !self.is_in_route(&group.name))
            .min_by_key(|group| group.created)
            .map(|group| &group.name)
    }

    /// Whether a group has weight or a rule.
    pub(crate) fn is_in_route(&self, group: &GroupName) -> bool {
        let mut named = self.route.iter().flat_map(|route| route.groups());
        named.any(|name| name == group)
    }

    /// Adds an instance, and its group if that is new. The caller must check
    /// the limits first.
    pub(crate) fn insert(&mut self, instance: Arc<Instance>) {
        let group = self
            .groups
            .entry(instance.group().clone())
            .or_insert_with_key(|name| Group {
                rolled_back_by: self.removed_rollbacks.remove(name),
                ..Group::new(name.clone(), instance.lease)
            });
        group.instances += 1;
        group.left_at = Timestamp::UNIX_EPOCH;
        self.instances.insert(instance);
    }

    /// Removes an instance. Keeps its group, even if the group has no instances
    /// left.
    pub(crate) fn remove_instance(
        &mut self,
        id: &InstanceId,
        at: Timestamp,
    ) -> Option<Arc<Instance>> {
        let instance = self.instances.remove(id)?;
        if let Some(group) = self.groups.get_mut(instance.group()) {
            group.instances -= 1;
            if group.instances == 0 {
                group.left_at = at;
            }
        }
        Some(instance)
    }

    /// Removes a group without instances, if it is being torn down or no operator has decided about
    /// it.
    pub(crate) fn remove_group_if_unused(&mut self, name: &GroupName) {
        let is_new = |group: &Group| {
            !group.had_weight && group.rolled_back_by.is_none() && !self.is_in_route(name)
        };
        let is_unused = |group: &Group| group.instances == 0 && (group.retiring || is_new(group));
        if self.groups.get(name).is_some_and(is_unused) {
            self.remove_group(name);
        }
    }

    /// Removes a group. Remembers whether it was torn down or rolled back, for the last
    /// [`GROUPS_MAX`] groups of each kind.
    pub(crate) fn remove_group(&mut self, name: &GroupName) {
        let Some(group) = self.groups.remove(name) else {
            return;
        };

        if group.retiring && !self.torn_down.contains(name) {
            if self.torn_down.len() >= GROUPS_MAX {
                self.torn_down.pop_front();
            }
            self.torn_down.push_back(name.clone());
        }

        let Some(rollback) = group.rolled_back_by else {
            return;
        };
        let removed = &mut self.removed_rollbacks;
        if removed.len() >= GROUPS_MAX
            && let Some((oldest, _)) = removed.iter().min_by_key(|(_, rollback)| rollback.revision)
        {
            let oldest = oldest.clone();
            removed.remove(&oldest);
        }
        removed.insert(name.clone(), rollback);
    }

    /// Changes an instance. Earlier views keep the old version. Returns an
    /// event if [`Self::is_leaving`] changed.
    pub(crate) fn edit(
        &mut self,
        id: &InstanceId,
        edit: impl FnOnce(&mut Instance),
    ) -> Option<Event> {
        let was_leaving = self.is_leaving(self.instances.get(id)?);
        let instance = self.instances.get_mut(id)?;
        edit(Arc::make_mut(instance));

        let instance = self.instances.get(id)?;
        let leaving = self.is_leaving(instance);
        let key = instance.lease_key(&self.name);
        (leaving != was_leaving).then_some(Event::LeaseLeaving { key, leaving })
    }

    /// The event for a new view. `None` if the service has no route.
    pub(crate) fn changed(&self) -> Option<Event> {
        let has_view = self.route.is_some();
        has_view.then(|| Event::ServiceChanged(self.name.clone()))
    }

    /// Applies a planned route.
    pub(crate) fn set_route(
        &mut self,
        at: Revision,
        new: NewRoute,
        change: &Change,
    ) -> Arc<RouteChange> {
        let entry = Arc::new(RouteChange {
            service: self.name.clone(),
            revision: at,
            at: change.at,
            author: change.author.clone(),
            reason: change.reason.clone(),
            request_id: change.request_id.clone(),
            kind: new.kind,
            subject: None,
            before: self.route.clone(),
            after: Arc::clone(&new.route),
            before_origin: self.origin(),
            restored: new.restored,
        });

        self.record_raise(&entry);
        self.update_groups(&new.route);

        // When the calls of a single group are first split, the capacity of that group is what the
        // whole load needs. It stays the baseline until one group has all calls again.
        self.baseline = match (self.sole_active_group(), new.route.weights.only()) {
            (_, Some(_)) => None,
            (Some(alone), None) => Some(self.ready_capacity(alone)),
            (None, None) => self.baseline,
        };

        if self.history.len() >= HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(Arc::clone(&entry));

        self.route = Some(new.route);
        self.route_revision = at;
        self.known_route = None;
        self.revision = at;
        entry
    }

    /// Updates the groups for a new route. Weight ends the rollback of a group, and a rule
    /// suspends it.
    fn update_groups(&mut self, route: &Route) {
        self.torn_down.retain(|name| route.weights.get(name) == 0);

        for (name, group) in &mut self.groups {
            let suspended = group.suspended_rollback.take();
            let rollback = group.rolled_back_by.take().or(suspended);

            if route.weights.get(name) > 0 {
                group.had_weight = true;
            } else if route.rules.targets(name) {
                group.suspended_rollback = rollback;
            } else {
                group.rolled_back_by = rollback;
            }
        }
    }

    /// Records a change by an operator that leaves the route as it is. Returns the entry of the
    /// history, if the service has a route.
    pub(crate) fn record_change(
        &mut self,
        at: Revision,
        kind: ChangeKind,
        description: String,
        change: &Change,
    ) -> Option<Arc<RouteChange>> {
        let route = self.route.as_ref()?;

        let entry = Arc::new(RouteChange {
            service: self.name.clone(),
            revision: at,
            at: change.at,
            author: change.author.clone(),
            reason: change.reason.clone(),
            request_id: change.request_id.clone(),
            kind,
            subject: Some(description),
            before: None,
            after: Arc::clone(route),
            before_origin: None,
            restored: None,
        });

        if self.other_changes.len() >= HISTORY_MAX {
            self.other_changes.pop_front();
        }
        self.other_changes.push_back(Arc::clone(&entry));
        Some(entry)
    }

    /// Removes the oldest changes and requests, so that at most `keep` of each are left.
    pub(crate) fn limit_history(&mut self, keep: usize) {
        for changes in [&mut self.history, &mut self.other_changes] {
            changes.drain(..changes.len().saturating_sub(keep));
        }

        let excess = self.requests.len().saturating_sub(keep);
        if let Some(newest) = self.requests.drain(..excess).next_back() {
            self.requests_since = newest.revision;
        }
    }

    /// Ends the service: it has no route any more.
    pub(crate) fn end(&mut self, at: Revision) {
        self.route = None;
        self.route_revision = at;
        self.known_route = None;
        self.revision = at;
        self.baseline = None;
        self.canary = None;
        self.last_raise = None;
    }

    /// The revision of the change that first created the current route.
    pub(crate) fn origin(&self) -> Option<Revision> {
        self.route.as_ref()?;
        self.history.back().map(|newest| newest.origin())
    }

    /// The group that has all traffic, if there is one.
    fn sole_active_group(&self) -> Option<&GroupName> {
        self.route.as_ref()?.weights.only()
    }

    fn ready_capacity(&self, group: &GroupName) -> u64 {
        let mut tally = Tally::default();
        for instance in self.instances.iter() {
            if instance.group() == group {
                tally.count(instance);
            }
        }
        tally.ready_capacity
    }

    /// The drains by operators, by instance id.
    pub fn drains(&self) -> impl ExactSizeIterator<Item = (&InstanceId, &Drain)> {
        self.drains.iter()
    }

    /// See [`ServiceView::fallback_route`](crate::model::view::ServiceView).
    pub(crate) fn fallback_route(&self) -> Option<Arc<Route>> {
        let reported = self.reported_route()?;
        let tallies = self.tally();
        let mut weights = self.route.as_ref()?.weights.iter();
        let is_served = weights.all(|(name, _)| self.can_serve(name, &tallies));
        (!is_served).then(|| Arc::new(reported))
    }

    /// After a restore: the newest route that instances have reported, for its groups that can take
    /// calls. `None` if that is the restored route, and after an operator has chosen a route.
    pub fn reported_route(&self) -> Option<Route> {
        let route = self.route.as_ref()?;
        let newest = self.known_route.as_ref()?;

        let tallies = self.tally();
        let can_serve = |name: &GroupName| self.can_serve(name, &tallies);

        let weights = newest.weights.keep(can_serve)?;
        let reported = newest.route().keep_rules(can_serve).next(weights);

        // The report adds nothing if it equals the restored route, either as it was reported or
        // without the groups that cannot take calls.
        let has_same_weights = newest.weights == route.weights || reported.weights == route.weights;
        if has_same_weights && newest.policy == route.policy {
            return None;
        }
        Some(reported)
    }

    /// Whether a group has a ready instance, and is neither rolled back nor being torn down.
    fn can_serve(&self, name: &GroupName, tallies: &BTreeMap<GroupName, Tally>) -> bool {
        let is_excluded = |group: &Group| group.retiring || group.rolled_back_by.is_some();
        !self.group(name).is_some_and(is_excluded)
            && tallies.get(name).is_some_and(|tally| tally.ready > 0)
    }
}
