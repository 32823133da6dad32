//! Recognizes a commit that goes back to the previous release during an incident.

use std::time::{Duration, SystemTime};

use trimtab_proto::v1::{AlarmKind, ChangeKind, RolloutPlan, RouteChange};

use crate::argo::releases::Releases;
use crate::argo::service_state::ServiceState;

/// How long after a release ships a revert is urgent, even without an alarm.
const RECENT: Duration = Duration::from_secs(60 * 60);

/// How the release that has all traffic got it.
#[derive(Debug, PartialEq)]
pub(super) struct LastDeploy {
    /// The release that had all traffic before.
    pub(super) replaced: String,
    /// Time since the release reached 100% of traffic.
    pub(super) age: Duration,
}

/// Why a commit takes the normal steps.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Ordinary {
    OtherTemplate,
    RolledBack,
    NoIncident,
}

impl LastDeploy {
    /// Reads the last deploy from a service's history, which is newest first.
    ///
    /// Returns `None` if traffic was switched back to an earlier release, as `promote --full` does.
    /// Nothing marks the release that it left, which must not return without its normal steps.
    pub(super) fn find(history: &[RouteChange], now: SystemTime) -> Option<Self> {
        let changes: Vec<_> = history
            .iter()
            .filter_map(|change| Some((change, change.before.as_ref()?, change.after.as_ref()?)))
            .collect();
        let [current] = changes.first()?.2.weights.as_slice() else {
            return None;
        };
        let release = &current.group;

        let start = changes
            .iter()
            .position(|(_, before, _)| before.weight(release) == 0)?;
        let (first, before, _) = changes[start];
        let [replaced] = before.weights.as_slice() else {
            return None;
        };

        let mut earlier = changes[start..].iter();
        let has_served = earlier.any(|(_, before, _)| before.weights == [current.clone()]);
        if has_served && first.kind() == ChangeKind::Switch {
            return None;
        }

        let (shipped, ..) = changes[..=start]
            .iter()
            .rfind(|(_, _, after)| after.weights == [current.clone()])?;
        Some(Self {
            replaced: replaced.group.clone(),
            age: now.duration_since(shipped.at()?).unwrap_or_default(),
        })
    }
}

/// Checks whether Argo's new release is a revert that should start at its last step.
pub(super) fn check(argo: &Releases, service: &ServiceState) -> Result<(), Ordinary> {
    let new = &argo.new.group;
    if service.is_rolled_back(new) {
        return Err(Ordinary::RolledBack);
    }

    // A group label can be reused for another image, so only a template hash identifies a release.
    let is_named_by_hash = argo.hashes.get(new).is_none_or(|hash| hash == new);
    let last = service.last_deploy.as_ref();
    let Some(last) = last.filter(|last| last.replaced == *new && is_named_by_hash) else {
        return Err(Ordinary::OtherTemplate);
    };

    let is_failing = service.status.alarms.iter().any(|alarm| {
        matches!(
            alarm.kind(),
            AlarmKind::HighErrorRate | AlarmKind::ReleaseHighErrorRate | AlarmKind::ServiceDown
        )
    });
    if is_failing || last.age < RECENT {
        Ok(())
    } else {
        Err(Ordinary::NoIncident)
    }
}

/// Adapts the Rollout's plan for a revert, which shouldn't wait for anyone.
pub(super) fn plan(plan: &RolloutPlan) -> RolloutPlan {
    RolloutPlan {
        is_revert: true,
        pause_at_basis_points: Vec::new(),
        teardown_after: None,
        ..plan.clone()
    }
}
