//! Records the last change that raised each group's weight from 0. Rollbacks need this change even
//! after the history has dropped it.

use std::sync::Arc;

use crate::model::history::{ChangeKind, RouteChange};
use crate::model::name::GroupName;
use crate::model::route::{BasisPoints, Route};
use crate::model::service::Service;

/// The last canary, shift or switch that raised groups from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastRaise {
    pub(crate) change: Arc<RouteChange>,
    /// Whether all groups that the change raised had traffic before. The change
    /// may have replaced a bad release with them. Then a rollback would bring
    /// the bad release back.
    pub(crate) is_return: bool,
    /// The change that took the last traffic from these groups. `None` while one of them has
    /// traffic.
    pub(crate) undone_by: Option<Arc<RouteChange>>,
}

/// Facts about the groups whose weight a change raises from 0.
#[derive(Default)]
struct RaisedGroups {
    /// Whether one of the raised groups counts as a new release.
    has_new: bool,
    /// Whether the change is a rollback, and gives weight to a group that was rolled back.
    undoes_rollback: bool,
}

impl Service {
    /// The groups that had weight when `group` last got its weight. A rollback returns to them.
    pub fn replaced_by(&self, group: &GroupName) -> impl Iterator<Item = &GroupName> + use<'_> {
        let raise = self.group(group).and_then(|group| group.raise.as_ref());
        let before = raise.and_then(|raise| raise.before.as_ref());
        before
            .into_iter()
            .flat_map(|route| route.weights.iter().map(|(name, _)| name))
    }

    /// Whether the first group is an older release than the second one.
    pub fn is_older(&self, group: &GroupName, other: &GroupName) -> bool {
        let number = |name| self.group(name).map(|group| group.release_number);
        self.group(group).is_some_and(|group| group.had_weight) && number(group) < number(other)
    }

    /// The last change of the weights. `None` if the history has none.
    pub fn last_weight_change(&self) -> Option<&Arc<RouteChange>> {
        self.history().find(|change| change.changes_weights())
    }

    /// The number for a release that is newer than all others.
    pub(crate) fn next_release_number(&self) -> u64 {
        let newest = self.groups().map(|group| group.release_number).max();
        newest.unwrap_or(0).saturating_add(1)
    }

    /// The groups with weight, from the oldest release to the newest.
    pub(crate) fn release_order(&self, route: &Route) -> Vec<GroupName> {
        let mut groups: Vec<GroupName> = route.bucket_order.iter().rev().cloned().collect();
        groups.sort_by_key(|name| self.group(name).map(|group| group.release_number));
        groups
    }

    /// Records what later rollbacks need to know about a change of the route.
    pub(crate) fn record_raise(&mut self, change: &Arc<RouteChange>) {
        let raised = self.record_raised_groups(change);
        self.record_emptied_groups(change, &raised);
        self.record_other_group_changes(change);

        if change.kind != ChangeKind::Rollback && change.raised().next().is_some() {
            self.last_raise = Some(LastRaise {
                change: Arc::clone(change),
                is_return: !raised.has_new,
                undone_by: None,
            });
        } else if let Some(last) = &mut self.last_raise {
            // The last raise is undone while none of its groups has weight. The first change that
            // led to this state stays recorded.
            let has_no_weight = |name| change.after.weights.get(name) == 0;
            let undone_by = last.undone_by.take().unwrap_or_else(|| Arc::clone(change));
            last.undone_by = last.change.raised().all(has_no_weight).then_some(undone_by);
        }
    }

    /// Updates the groups whose weight the change raises from 0.
    fn record_raised_groups(&mut self, change: &Arc<RouteChange>) -> RaisedGroups {
        let is_rollback = change.kind == ChangeKind::Rollback;
        let release_number = self.next_release_number();
        let oldest_before = change
            .before
            .iter()
            .flat_map(|route| route.weights.iter())
            .filter_map(|(name, _)| Some(self.groups.get(name)?.created))
            .min();

        // While traffic is split, the groups together may have more capacity than it needs.
        let weights_before = change.before.iter().flat_map(|route| route.weights.iter());
        let serving: u64 = weights_before
            .map(|(name, _)| self.ready_capacity(name))
            .sum();
        let capacity_before = self.baseline.map_or(serving, |needed| needed.min(serving));

        let mut raised = RaisedGroups::default();
        for name in change.raised() {
            let Some(group) = self.groups.get_mut(name) else {
                continue;
            };

            // An operator may return from a bad release to an older one, even if the older one was
            // taken back in the meantime.
            let is_older = oldest_before.is_some_and(|oldest| group.created < oldest);
            let is_known_good = group.was_replaced && is_older;
            // A canary is always a new release, even under a name that was used before.
            let is_new = change.kind == ChangeKind::Canary
                || !group.had_weight
                || (group.was_undone && !is_known_good);
            raised.has_new |= is_new;
            raised.undoes_rollback |= is_rollback && group.rolled_back_by.is_some();

            group.was_undone = false;
            if !is_rollback {
                group.raise = Some(Arc::clone(change));
                group.capacity_before_raise = capacity_before;
                group.were_others_changed = false;
                if is_new {
                    group.release_number = release_number;
                }
            }
        }
        raised
    }

    /// Records for each group that loses all its weight whether it was undone or replaced.
    fn record_emptied_groups(&mut self, change: &RouteChange, raised: &RaisedGroups) {
        let is_rollback = match change.kind {
            ChangeKind::Rollback => !raised.undoes_rollback,
            // Short of 100%, a canary only empties the canary that it replaces.
            ChangeKind::Canary => change.after.weights.only().is_none(),
            _ => false,
        };

        for name in change.emptied() {
            let was_raised_last = self
                .last_raise
                .as_ref()
                .is_some_and(|last| last.change.raised().any(|other| other == name));
            if let Some(group) = self.groups.get_mut(name) {
                group.was_undone = is_rollback || (was_raised_last && !raised.has_new);
                group.was_replaced |= !group.was_undone;
                group.idle_since = change.revision;
            }
        }
    }

    /// Records for each group that keeps weight whether the change was a decision about the other
    /// groups.
    fn record_other_group_changes(&mut self, change: &RouteChange) {
        let Some(before) = &change.before else {
            return;
        };

        let after = &change.after.weights;
        for (name, weight) in after.iter() {
            // A change that only sets the share of this group scales the other groups in
            // proportion. Any other result means that the change has also decided about the other
            // groups.
            let share = BasisPoints::new(weight).ok();
            let scaled = share.and_then(|share| before.weights.with_share(name, share));
            if before.weights.get(name) > 0
                && scaled.as_ref() != Some(after)
                && let Some(group) = self.groups.get_mut(name)
            {
                group.were_others_changed = true;
            }
        }
    }
}
