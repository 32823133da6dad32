//! Says where a deploy's traffic is now.

use trimtab_proto::v1::GroupShare;
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::State;
use trimtab_registry::route::WHOLE;

use super::{Release, Situation};
use crate::messages::LISTED_MAX;

impl Situation<'_> {
    pub(super) fn traffic(&self) -> Vec<GroupShare> {
        let shares = self.releases.iter().flat_map(|release| {
            release
                .weights()
                .into_iter()
                .map(|(group, weight)| GroupShare {
                    service: release.service.name().to_string(),
                    group: group.to_string(),
                    basis_points: weight,
                })
        });
        shares.collect()
    }

    pub(super) fn traffic_summary(&self) -> String {
        let is_rolled_back = self.rollout.is_some_and(|rollout| {
            rollout.state() == State::RolledBack && rollout.step().is_some()
        });
        let is_on_old_releases = |release: &Release<'_>| {
            let weights = release.weights();
            release.is_current && weights.iter().map(|(group, _)| *group).eq(&release.old)
        };
        if is_rolled_back && self.releases.iter().all(is_on_old_releases) {
            return format!("All traffic went back to {}", self.old_names());
        }

        let listed = self.releases.iter().take(LISTED_MAX);
        let mut summaries: Vec<_> = listed.map(|release| self.describe_split(release)).collect();
        if self.releases.len() > LISTED_MAX {
            summaries.push(format!("and {} more", self.releases.len() - LISTED_MAX));
        }
        summaries.join("; ")
    }

    fn describe_split(&self, release: &Release<'_>) -> String {
        let mut parts = Vec::new();
        for (group, weight) in release.weights() {
            let mut part = match (parts.is_empty(), weight) {
                (true, WHOLE) => format!("{} has all traffic", self.qualified(release, group)),
                (true, _) => format!(
                    "{} has {}% of traffic",
                    self.qualified(release, group),
                    percent(weight)
                ),
                (false, _) => format!("{group} has {}%", percent(weight)),
            };
            if release.service.capacity_of(std::slice::from_ref(group)) == 0 {
                part += " but no ready instances";
            }
            parts.push(part);
        }

        match parts.split_last() {
            Some((last, [])) => last.clone(),
            Some((last, others)) => format!("{}, and {last}", others.join(", ")),
            None => String::new(),
        }
    }
}

impl Release<'_> {
    /// Returns the service's weights, starting with this release's if it has any.
    fn weights(&self) -> Vec<(&GroupName, u32)> {
        let route = self.service.route();
        let mut weights: Vec<_> = route
            .into_iter()
            .flat_map(|route| route.weights.iter())
            .collect();
        weights.sort_by_key(|(group, _)| *group != self.group);
        weights
    }
}
