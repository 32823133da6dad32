//! Decides which groups a teardown removes.

use crate::apply::shift::unknown_group;
use crate::model::command::{Teardown, TeardownTarget};
use crate::model::group::GroupState;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{DeployRejection, Rejection};
use crate::model::rollout::Canary;
use crate::model::route::WHOLE;
use crate::model::service::Service;

#[derive(Default)]
pub(super) struct Selection {
    pub(super) groups: Vec<GroupName>,
    /// A warning for each idle release that is left running.
    pub(super) warnings: Vec<Notice>,
}

pub(super) fn check_named_group(service: &Service, request: &Teardown) -> Result<(), Rejection> {
    let (TeardownTarget::Group(group) | TeardownTarget::ReplacedBy(group)) = &request.target else {
        return Ok(());
    };
    if service.group(group).is_none() {
        return Err(unknown_group(service, group));
    }
    if group.is_remote() {
        return Err(Rejection::GroupRemote(group.clone()));
    }

    let weight = service.weight(group);
    let has_shipped = weight == WHOLE || is_overtaken(service, group);
    if matches!(request.target, TeardownTarget::ReplacedBy(_)) && !has_shipped {
        let rejection = DeployRejection::NotSwitched {
            service: request.service.clone(),
            group: group.clone(),
            weight,
        };
        return Err(rejection.into());
    }
    Ok(())
}

/// Returns whether the next deploy started while `release` had all traffic, and may still need it.
fn is_overtaken(service: &Service, release: &GroupName) -> bool {
    service
        .rollback_weights()
        .is_some_and(|weights| weights.only() == Some(release))
}

/// Selects the groups for `target`, given the canary in the service's `live` rollout.
pub(super) fn select(
    service: &Service,
    target: &TeardownTarget,
    live: Option<&Canary>,
) -> Selection {
    let mut selection = Selection::default();
    let successor = match target {
        TeardownTarget::Group(group) => {
            selection.groups.push(group.clone());
            return selection;
        }
        TeardownTarget::ReplacedBy(group) if !is_overtaken(service, group) => Some(group),
        TeardownTarget::ReplacedBy(_) | TeardownTarget::Old => None,
    };

    // After a return, the withdrawn release may be the only good one, until a later deploy ships.
    let includes_withdrawn = successor.is_some_and(|group| service.is_deployed(group));

    for group in service.groups() {
        let name = &group.name;
        let reason = match service.group_state(name) {
            Some(GroupState::Active | GroupState::Remote) => continue,
            _ if successor.is_none() && service.is_rollback_target(name) => continue,
            _ if live.is_some_and(|canary| canary.group == *name) => continue,
            _ if service.is_in_route(name) => "a rule sends it traffic",
            Some(GroupState::Standby | GroupState::RolledBack | GroupState::Retiring) => {
                selection.groups.push(name.clone());
                continue;
            }
            _ if group.instances == 0 => continue,
            Some(GroupState::Withdrawn) if includes_withdrawn => {
                selection.groups.push(name.clone());
                continue;
            }
            Some(GroupState::Withdrawn) => "it was withdrawn instead of rolled back",
            _ => "it hasn't been deployed",
        };

        let teardown = NextStep::new("To remove it anyway", Verb::Teardown)
            .service(service.name())
            .target(name);
        selection
            .warnings
            .push(Notice::new(format!("skipping {name}: {reason}"), teardown));
    }
    selection
}
