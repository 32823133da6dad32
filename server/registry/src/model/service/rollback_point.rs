//! Tracks which weights to restore if a group is rolled back.
//!
//! A *raise* is a change that increases a group's weight from 0. Each group stores its last raise,
//! so a rollback still works after that change has aged out of the history.

use std::sync::Arc;

use crate::model::history::{ChangeKind, RouteChange};
use crate::model::name::GroupName;
use crate::model::route::{BasisPoints, Route};
use crate::model::service::Service;

/// The last canary, shift or switch that raised groups from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastRaise {
    pub(crate) change: Arc<RouteChange>,
    /// Whether the change only moved traffic back to previous releases. The operator may have been
    /// escaping a bad release, so undoing the change could bring that release back.
    pub(crate) is_return: bool,
    /// The later change that set every raised group's weight back to 0. `None` while any of those
    /// groups has weight.
    pub(crate) undone_by: Option<Arc<RouteChange>>,
}

/// A summary of the groups that a change raises from 0.
#[derive(Default)]
struct RaisedGroups {
    /// Whether one of the raised groups counts as a new release.
    has_new: bool,
    /// Whether the change is a rollback that restores a previously rolled-back group.
    undoes_rollback: bool,
}

impl Service {
    /// Returns the groups that were active just before `group` was last raised from 0.
    ///
    /// These are the groups that a rollback restores.
    pub fn replaced_by(&self, group: &GroupName) -> impl Iterator<Item = &GroupName> + use<'_> {
        let raise = self.group(group).and_then(|group| group.raise.as_ref());
        let before = raise.and_then(|raise| raise.before.as_ref());
        before
            .into_iter()
            .flat_map(|route| route.weights.iter().map(|(name, _)| name))
    }

    /// Returns whether `group` is an older release than `other`.
    pub fn is_older(&self, group: &GroupName, other: &GroupName) -> bool {
        let number = |name| self.group(name).map(|group| group.release_number);
        self.group(group).is_some_and(|group| group.had_weight) && number(group) < number(other)
    }

    /// Returns the most recent weight change in the history, if any.
    pub fn last_weight_change(&self) -> Option<&Arc<RouteChange>> {
        self.history().find(|change| change.changes_weights())
    }

    /// Returns a release number higher than any existing group's.
    pub(crate) fn next_release_number(&self) -> u64 {
        let newest = self.groups().map(|group| group.release_number).max();
        newest.unwrap_or(0).saturating_add(1)
    }

    /// Returns the weighted groups, oldest release first.
    pub(crate) fn release_order(&self, route: &Route) -> Vec<GroupName> {
        let mut groups: Vec<GroupName> = route.bucket_order.iter().rev().cloned().collect();
        groups.sort_by_key(|name| self.group(name).map(|group| group.release_number));
        groups
    }

    /// Updates the rollback bookkeeping for a route change.
    pub(crate) fn record_raise(&mut self, change: &Arc<RouteChange>) {
        let raised = self.record_raised_groups(change);
        self.record_emptied_groups(change, &raised);
        self.record_other_group_changes(change);

        if change.kind != ChangeKind::Rollback && change.raised_groups().next().is_some() {
            self.last_raise = Some(LastRaise {
                change: Arc::clone(change),
                is_return: !raised.has_new,
                undone_by: None,
            });
        } else if let Some(last) = &mut self.last_raise {
            // The last raise counts as undone if every group it raised is back at 0. If an earlier
            // change already undid the raise, leave that change in `undone_by`.
            let has_no_weight = |name| change.after.weights.get(name) == 0;
            let is_undone = last.change.raised_groups().all(has_no_weight);
            if !is_undone {
                last.undone_by = None;
            } else if last.undone_by.is_none() {
                last.undone_by = Some(Arc::clone(change));
            }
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

        // During a traffic split, the groups' combined capacity can overstate what the load needs.
        // Cap the total at the capacity from before the split.
        let weights_before = change.before.iter().flat_map(|route| route.weights.iter());
        let serving: u64 = weights_before
            .map(|(name, _)| self.ready_capacity(name))
            .sum();
        let capacity_before = self.baseline.map_or(serving, |needed| needed.min(serving));

        let mut raised = RaisedGroups::default();
        for name in change.raised_groups() {
            let Some(group) = self.groups.get_mut(name) else {
                continue;
            };

            // Decide whether this is a new deploy or a return to a known good release. A release is
            // known good if it's older than those that had the traffic, and it once served until a
            // successor replaced it. Being reverted later doesn't change that.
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

    /// Marks each group whose weight drops to 0 as either undone or replaced.
    fn record_emptied_groups(&mut self, change: &RouteChange, raised: &RaisedGroups) {
        let is_rollback = match change.kind {
            ChangeKind::Rollback => !raised.undoes_rollback,
            // A canary request below 100% only empties a group when it replaces the previous
            // canary, which counts as rolling that canary back.
            ChangeKind::Canary => change.after.weights.only().is_none(),
            _ => false,
        };

        for name in change.emptied_groups() {
            let was_raised_last = self
                .last_raise
                .as_ref()
                .is_some_and(|last| last.change.raised_groups().any(|other| other == name));
            if let Some(group) = self.groups.get_mut(name) {
                group.was_undone = is_rollback || (was_raised_last && !raised.has_new);
                group.was_replaced |= !group.was_undone;
                group.idle_since = change.revision;
            }
        }
    }

    /// Sets `were_others_changed` on an active group if `change` altered the other groups' weights
    /// relative to each other.
    fn record_other_group_changes(&mut self, change: &RouteChange) {
        let Some(before) = &change.before else {
            return;
        };

        let after = &change.after.weights;
        for (name, weight) in after.iter() {
            // If only this group's share had changed, the other groups would have scaled
            // proportionally. Any other result means that those groups were rebalanced
            // deliberately.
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
