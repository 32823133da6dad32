//! Reads a service's deploy record, and keeps it up to date as the weights change.

use crate::model::deploy::{Analysis, Deploy, Driver, KnownDeploy};
use crate::model::group::Standing;
use crate::model::history::ChangeKind;
use crate::model::name::GroupName;
use crate::model::revision::Revision;
use crate::model::route::{BasisPoints, WHOLE, Weights};
use crate::model::service::{NewRoute, Service};
use crate::model::timestamp::Timestamp;

impl Service {
    /// Returns the latest deploy.
    ///
    /// There is none for a service's first release, after a shift that starts several releases at
    /// once, or once the deployed release has been removed.
    pub fn deploy(&self) -> Option<&Deploy> {
        self.deploy.as_ref()
    }

    /// Returns the latest deploy if its release still has weight.
    pub fn active_deploy(&self) -> Option<&Deploy> {
        self.deploy()
            .filter(|deploy| self.weight(&deploy.release) > 0)
    }

    /// Returns whether `group` is the release in the latest deploy.
    pub fn is_deployed(&self, group: &GroupName) -> bool {
        self.deploy().is_some_and(|deploy| deploy.release == *group)
    }

    /// Returns the weights that rolling back the active deploy restores.
    ///
    /// Returns `None` if there is no active deploy, or no release left to go back to.
    pub fn rollback_weights(&self) -> Option<Weights> {
        let deploy = self.active_deploy()?;

        // A group that was created since the deploy is an untested build under a reused name.
        let is_available = |name: &GroupName| {
            self.group(name)
                .is_some_and(|group| group.can_be_restored() && group.created <= deploy.started)
        };
        let previous = deploy.previous.as_ref();
        previous
            .and_then(|previous| previous.filter_groups(is_available))
            .or_else(|| self.route()?.weights.without(&deploy.release))
    }

    /// Returns whether rolling back the active deploy would give `group` weight.
    pub fn is_rollback_target(&self, group: &GroupName) -> bool {
        self.rollback_weights()
            .is_some_and(|weights| weights.get(group) > 0)
    }

    /// Returns the tool that made the latest deploy, if going back is up to that tool.
    pub fn driver(&self) -> Option<Driver> {
        let driver = self.deploy()?.driver?;
        let applies = match driver {
            // Until Argo stops the old release, a rollback is faster than a commit.
            Driver::Argo => !self
                .groups()
                .any(|group| group.instances > 0 && self.is_rollback_target(&group.name)),
            Driver::ReplaceFleet => self.rollback_weights().is_some(),
        };
        applies.then_some(driver)
    }

    /// Returns the part of the deploy record that instances and sources keep a copy of.
    pub fn known_deploy(&self) -> Option<KnownDeploy> {
        Some(KnownDeploy {
            release: self.deploy()?.release.clone(),
            previous: self.rollback_weights(),
        })
    }

    /// Overwrites the record with a deploy of `release` that rolls back to `previous`.
    pub(crate) fn start_deploy(
        &mut self,
        release: &GroupName,
        previous: &Weights,
        at: Revision,
        time: Timestamp,
    ) {
        let Some(route) = &self.route else {
            return;
        };

        self.deploy = Some(Deploy {
            release: release.clone(),
            previous: previous.without(release),
            bucket_order: route.bucket_order.clone(),
            started: at,
            started_at: time,
            is_replaceable: route.weights.get(release) == 0,
            analysis: Analysis::NotStarted,
            returned_from: None,
            driver: None,
        });
    }

    /// Withdraws the last deploy's release if the `new` weights replace it before it was accepted.
    /// Returns its rollback target, which the next deploy inherits.
    fn withdraw_unproven(&mut self, new: &Weights) -> Option<Weights> {
        let inherited = self.rollback_weights()?;
        let last = self.deploy.as_ref()?;
        let is_unproven = last.is_replaceable || last.awaits_verdict();
        if !is_unproven || new.get(&last.release) > 0 {
            return None;
        }

        self.groups.get_mut(&last.release)?.standing = Standing::Withdrawn;
        Some(inherited)
    }

    /// Updates the record for a route that is about to be set, in which the `deployed` releases
    /// start a deploy.
    pub(crate) fn track_deploy(
        &mut self,
        new: &NewRoute,
        deployed: &[GroupName],
        at: Revision,
        time: Timestamp,
    ) {
        let Some(current) = self.route.clone() else {
            return;
        };
        let before = &current.weights;
        let after = &new.route.weights;
        if before == after {
            return;
        }

        match deployed {
            [] => {}
            [release] => {
                let previous = self
                    .withdraw_unproven(after)
                    .unwrap_or_else(|| before.clone());
                self.start_deploy(release, &previous, at, time);
            }
            _ => self.deploy = None,
        }

        let mut is_advancing = !deployed.is_empty();
        if let Some(deploy) = &mut self.deploy {
            let share = after.get(&deploy.release);
            is_advancing |= share > before.get(&deploy.release);

            let is_canary = matches!(new.kind, ChangeKind::Canary | ChangeKind::StepBack);
            deploy.is_replaceable &= is_canary && share < WHOLE;
            if is_advancing && !deploy.awaits_verdict() {
                deploy.analysis = Analysis::NotStarted;
            }
            if deployed.is_empty() && is_return(before, new) {
                deploy.returned_from = Some(self.route_revision);
            }
            if deployed.is_empty() && rebalances_others(deploy, before, after) {
                deploy.previous = after.without(&deploy.release);
                deploy.bucket_order.clone_from(&new.route.bucket_order);
            }
        }

        if !is_advancing {
            for name in current.weighted_groups_not_in(&new.route) {
                if let Some(group) = self.groups.get_mut(name) {
                    group.standing = Standing::Withdrawn;
                }
            }
        }
    }
}

/// Returns whether an operator chose to give weight to a release that has none.
fn is_return(before: &Weights, new: &NewRoute) -> bool {
    // A step back or a plain rollback only follows the record, so it leaves no doubt about it.
    let is_chosen =
        matches!(new.kind, ChangeKind::Shift | ChangeKind::Switch) || new.restored.is_some();
    let mut groups = new.route.weights.iter();
    is_chosen && groups.any(|(name, _)| before.get(name) == 0)
}

/// Returns whether a weight change does more than scale the other releases around the deployed one.
fn rebalances_others(deploy: &Deploy, before: &Weights, after: &Weights) -> bool {
    let Ok(share) = BasisPoints::new(after.get(&deploy.release)) else {
        return false;
    };

    let is_scaled_from =
        |weights: &Weights| weights.with_share(&deploy.release, share).as_ref() == Some(after);
    !is_scaled_from(before) && !deploy.previous.as_ref().is_some_and(is_scaled_from)
}
