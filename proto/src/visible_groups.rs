//! Decides which groups appear in `trimtab status` and in metrics.

use crate::HIDDEN_AFTER;
use crate::v1::{DescribeResponse, GroupStatus};

/// How many stopped releases stay visible, so that an operator can see what just happened and
/// Prometheus can scrape their final counts.
const STOPPED_VISIBLE_MAX: usize = 3;

impl DescribeResponse {
    /// Returns the groups that are in use, plus the last few that stopped within [`HIDDEN_AFTER`].
    pub fn visible_groups(&self) -> Vec<&GroupStatus> {
        let mut recent: Vec<_> = self
            .groups
            .iter()
            .filter(|group| !self.is_in_use(group) && group.gone_for() < Some(HIDDEN_AFTER))
            .collect();
        recent.sort_by_key(|group| group.gone_for());
        recent.truncate(STOPPED_VISIBLE_MAX);

        let is_recent = |group: &GroupStatus| recent.iter().any(|other| other.name == group.name);
        self.groups
            .iter()
            .filter(|group| self.is_in_use(group) || is_recent(group))
            .collect()
    }

    fn is_in_use(&self, group: &GroupStatus) -> bool {
        let rules = &self.route().rules;
        group.gone_for.is_none()
            || group.intended_basis_points > 0
            || rules.iter().any(|rule| rule.group == group.name)
            || group.requests > 0
            || group.unreachable > 0
            || group.in_flight > 0
    }
}
