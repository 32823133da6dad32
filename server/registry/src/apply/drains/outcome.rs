//! Reports which services a drain affects, and warns about its consequences.

use std::sync::Arc;

use super::Selection;
use crate::model::command::{Adjustment, SetDrain};
use crate::model::drain::{Drain, DrainTarget};
use crate::model::instance::{DeclaredStatus, Instance};
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::outcome::{AffectedService, Outcome};
use crate::model::rejection::{percent, tolerated_minimum};
use crate::model::revision::Revision;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::plural::pluralize;

/// Maximum number of warnings. A zone can contain every service.
const WARNINGS_MAX: usize = 20;

impl Registry {
    pub(super) fn drain_outcome(
        &self,
        target: &DrainTarget,
        selections: Vec<Selection<'_>>,
        warnings: Vec<Notice>,
    ) -> Outcome {
        Outcome::DrainSet {
            revision: self.revision_of(target, &selections),
            services: selections.into_iter().map(affected_service).collect(),
            warnings,
        }
    }

    /// Returns a revision that the callers of every selected service will ack, and that includes
    /// the target's latest change.
    pub(in crate::apply) fn drain_revision(&self, target: &DrainTarget) -> Revision {
        self.revision_of(target, &self.select(target))
    }

    fn revision_of(&self, target: &DrainTarget, selections: &[Selection<'_>]) -> Revision {
        let revision = match target.service() {
            Some(name) => self.service(name).map(Service::revision),
            None => selections.iter().map(|each| each.service.revision()).min(),
        };
        revision.unwrap_or_default()
    }

    /// Returns the warnings for a request that has been applied, most serious first.
    pub(super) fn drain_warnings(
        &self,
        request: &SetDrain,
        selections: &[Selection<'_>],
    ) -> Vec<Notice> {
        let target = &request.target;
        let mut warnings = match request.adjustment {
            Adjustment::Drain(_) | Adjustment::DrainProcess(_) => {
                capacity_warnings(target, selections)
            }
            Adjustment::Undrain => {
                let remaining = self.remaining_drains(selections);
                remaining.into_iter().map(still_drained_warning).collect()
            }
        };

        if let Some(drain) = self.drains.get(target)
            && drain.author != request.change.author
            && drain.process.is_none()
        {
            warnings.insert(0, kept_drain_warning(drain));
        }

        let omitted = warnings.len().saturating_sub(WARNINGS_MAX);
        if omitted > 0 {
            warnings.truncate(WARNINGS_MAX);
            warnings.push(format!("omitted {}", pluralize(omitted, "more warning")).into());
        }
        warnings
    }
}

fn capacity_warnings(target: &DrainTarget, selections: &[Selection<'_>]) -> Vec<Notice> {
    if selections.is_empty() {
        return vec![empty_target_warning(target)];
    }

    let mut outages = Vec::new();
    let mut fallbacks = Vec::new();
    let mut shortages = Vec::new();
    for Selection { service, instances } in selections {
        // Without a route, the service has no traffic to lose.
        let Some(route) = service.route() else {
            continue;
        };

        let tallies = service.tally();
        let serving = service.destination(route, &tallies).groups;
        if serving.is_empty() {
            let name = service.name();
            let text = format!("{name} has no ready instances, so all requests will fail");
            outages.push(Notice::new(text, target.undrain_step()));
            continue;
        }

        let weighted = route.weights.iter().map(|(group, _)| group);
        for group in weighted.filter(|group| instances.iter().any(|each| each.group() == *group)) {
            if serving.contains(&group) {
                shortages.extend(shortage_warning(service, group));
            } else {
                let text = describe_fallback(service, group, &serving);
                fallbacks.push(Notice::new(text, target.undrain_step()));
            }
        }
    }
    [outages, fallbacks, shortages].concat()
}

fn affected_service(Selection { service, instances }: Selection<'_>) -> AffectedService {
    let tallies = service.tally();
    let ready = service.route().map(|route| {
        let weighted = route
            .weights
            .iter()
            .filter_map(|(group, _)| tallies.get(group));
        weighted.map(|tally| tally.ready).sum()
    });

    AffectedService {
        name: service.name().clone(),
        instances: instances.into_iter().cloned().collect(),
        ready,
    }
}

fn describe_fallback(service: &Service, group: &GroupName, serving: &[&GroupName]) -> String {
    let serving: Vec<&str> = serving.iter().map(|group| group.as_str()).collect();
    format!(
        "{} {group} has a weight of {}% but no ready instances, so its traffic goes to {}",
        service.name(),
        percent(service.weight(group)),
        serving.join(", ")
    )
}

/// Warns if drains have left a group with much less capacity than it would otherwise have.
fn shortage_warning(service: &Service, group: &GroupName) -> Option<Notice> {
    let would_be_ready = |instance: &&Arc<Instance>| {
        instance.group() == group
            && instance.declared_status == DeclaredStatus::Ready
            && instance.suspect_since().is_none()
    };
    let undrained = service.instances().filter(would_be_ready);
    let full: u64 = undrained
        .map(|instance| u64::from(instance.capacity()))
        .sum();
    let left = service.capacity_of(std::slice::from_ref(group));

    (left < tolerated_minimum(full)).then(|| {
        let share = left * 100 / full;
        format!(
            "{} {group} is left with {share}% of its capacity",
            service.name()
        )
        .into()
    })
}

fn empty_target_warning(target: &DrainTarget) -> Notice {
    let mut text = format!(
        "{target} has no registered instances, so the drain only applies to any that register later"
    );
    if matches!(target, DrainTarget::Host(_)) {
        text += ". A host must match its instances' addresses, and never matches Pods";
    }
    text.into()
}

fn kept_drain_warning(drain: &Drain) -> Notice {
    let reason = match drain.reason.as_str() {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };
    format!(
        "{} was already drained by {}{reason} for at least as long, so that drain was kept",
        drain.target, drain.author
    )
    .into()
}

fn still_drained_warning(drain: &Drain) -> Notice {
    let text = format!("{} is still drained", drain.target);
    Notice::new(text, drain.target.undrain_step())
}
