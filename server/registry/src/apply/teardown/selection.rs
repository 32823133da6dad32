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
    if matches!(request.target, TeardownTarget::ReplacedBy(_)) && weight < WHOLE {
        let rejection = DeployRejection::NotSwitched {
            service: request.service.clone(),
            group: group.clone(),
            weight,
        };
        return Err(rejection.into());
    }
    Ok(())
}

/// Selects the groups for `target`, given the canary in the service's `live` rollout.
pub(super) fn select(
    service: &Service,
    target: &TeardownTarget,
    live: Option<&Canary>,
) -> Selection {
    let mut selection = Selection::default();
    if let TeardownTarget::Group(group) = target {
        selection.groups.push(group.clone());
        return selection;
    }

    for group in service.groups() {
        let name = &group.name;
        let reason = match service.group_state(name) {
            Some(GroupState::Active | GroupState::Remote) => continue,
            _ if *target == TeardownTarget::Old && service.is_rollback_target(name) => continue,
            _ if live.is_some_and(|canary| canary.group == *name) => continue,
            _ if service.is_in_route(name) => "a rule sends it traffic",
            Some(GroupState::Standby | GroupState::RolledBack | GroupState::Retiring) => {
                selection.groups.push(name.clone());
                continue;
            }
            _ if group.instances == 0 => continue,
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
