//! Decides which groups a teardown removes.

use crate::apply::shift::unknown_group;
use crate::model::command::Teardown;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{DeployRejection, Rejection};
use crate::model::route::WHOLE;
use crate::model::service::Service;

#[derive(Default)]
pub(super) struct Selection {
    pub(super) groups: Vec<GroupName>,
    /// A warning for each old release that is left running.
    pub(super) warnings: Vec<Notice>,
}

pub(super) fn check_named_group(service: &Service, request: &Teardown) -> Result<(), Rejection> {
    let group = &request.group;
    if service.group(group).is_none() {
        return Err(unknown_group(service, group));
    }
    if group.is_remote() {
        return Err(Rejection::GroupRemote(group.clone()));
    }

    let weight = service.weight(group);
    if request.predecessors && weight < WHOLE {
        let rejection = DeployRejection::NotSwitched {
            service: request.service.clone(),
            group: group.clone(),
            weight,
        };
        return Err(rejection.into());
    }
    Ok(())
}

pub(super) fn select(service: &Service, request: &Teardown) -> Selection {
    let mut selection = Selection::default();
    if !request.predecessors {
        selection.groups.push(request.group.clone());
        return selection;
    }

    let successor = &request.group;
    let predecessors: Vec<_> = service
        .predecessors(successor)
        .map(|group| &group.name)
        .collect();
    for group in service.groups() {
        let name = &group.name;
        let reason = if predecessors.contains(&name) {
            // The name matches, but a new build may be reusing it. That's certain if the group
            // never had weight, and possible if a process has started since it lost its traffic.
            let may_be_new = !group.had_weight || service.may_run_new_build(group);
            if group.retiring || !may_be_new {
                selection.groups.push(name.clone());
                continue;
            }
            "one of its processes started after the switch and may be a new build".to_owned()
        } else if service.runs_replaced_release(group) {
            format!("it's still running, but {successor} isn't the release that replaced it")
        } else {
            continue;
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
