//! Operator commands that allow or deny a namespace, or remove a source.

use crate::model::cluster_changes::Subject;
use crate::model::command::{AllowSource, Change, RemoveSource};
use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::Instance;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::{Missing, Rejection};
use crate::model::revision::Position;
use crate::model::service::Service;
use crate::model::state::Registry;

/// Instances to remove, by service.
type Removals = Vec<(ServiceName, Vec<InstanceId>)>;

impl Registry {
    pub(crate) fn allow_source(
        &mut self,
        at: Position,
        request: &AllowSource,
    ) -> Result<Output, Rejection> {
        let verb = if request.deny { "deny" } else { "allow" };
        let description = format!("{verb} {} in service {}", request.from, request.service);
        let subject = Subject {
            service: Some(request.service.clone()),
            names: vec![request.from.to_string()],
            revokes: false,
        };

        self.change_cluster_once(&request.change, description, subject, |registry| {
            registry.set_allowed(at, request)
        })
    }

    fn set_allowed(&mut self, at: Position, request: &AllowSource) -> Result<Output, Rejection> {
        let AllowSource {
            service,
            from,
            deny,
            change,
        } = request;

        // There is nothing to do if the namespace is already allowed or denied as requested, unless
        // allowing it settles a conflict.
        let is_allowed = self.allowed_in(service).contains(from);
        let should_allow = !deny;
        let conflict = self.name_conflict(service);
        let is_disputed = conflict.is_some_and(|conflict| conflict.origin.from == *from);
        if is_allowed == should_allow && !is_disputed {
            return Ok(unchanged());
        }

        if should_allow {
            self.allow_as_operator(service, from)?;
            let description = format!("allow {from} in service {service}");
            return Ok(self.commit_source_change(at, description, change, Vec::new()));
        }

        let should_remove =
            |instance: &Instance| instance.origin().is_some_and(|origin| origin.from == *from);
        let instances_label = format!("the instances from {from}");
        let removals = plan_removals(
            self.service(service).into_iter(),
            &instances_label,
            change,
            should_remove,
        )?;

        self.deny_as_operator(service, from);
        let description = format!("deny {from} in service {service}");
        Ok(self.commit_source_change(at, description, change, removals))
    }

    pub(crate) fn remove_source(
        &mut self,
        at: Position,
        request: &RemoveSource,
    ) -> Result<Output, Rejection> {
        let description = format!("remove source {}", source_label(request));
        self.change_cluster_once(
            &request.change,
            description,
            Subject::default(),
            |registry| registry.remove_source_instances(at, request),
        )
    }

    fn remove_source_instances(
        &mut self,
        at: Position,
        request: &RemoveSource,
    ) -> Result<Output, Rejection> {
        let RemoveSource {
            source,
            namespace,
            change,
        } = request;

        // A missing source isn't an error for a retry, since the first attempt may have removed it.
        if !self.sources().contains(source) && self.cluster_request(change).is_none() {
            return Err(Missing::Source(source.clone()).into());
        }

        let should_remove = |instance: &Instance| {
            instance.origin().is_some_and(|origin| {
                origin.from.source == *source
                    && namespace
                        .as_ref()
                        .is_none_or(|only| origin.from.namespace == *only)
            })
        };
        let instances_label = format!("the instances from source {}", source_label(request));
        let description = format!("remove {instances_label}");

        // If this request was delayed, the source may have come back in the meantime. Reject the
        // request if it would remove instances that were registered after it started.
        let is_overtaken = change.started.is_some_and(|started| {
            self.services_for_source(source)
                .flat_map(Service::instances)
                .any(|instance| should_remove(instance) && instance.lease > started)
        });
        if is_overtaken {
            return Err(Rejection::Overtaken { description });
        }

        let removals = plan_removals(
            self.services_for_source(source),
            &instances_label,
            change,
            should_remove,
        )?;
        if removals.is_empty() {
            return Ok(unchanged());
        }

        Ok(self.commit_source_change(at, description, change, removals))
    }

    /// Records the change in the cluster history and applies `removals`.
    fn commit_source_change(
        &mut self,
        at: Position,
        description: String,
        change: &Change,
        removals: Removals,
    ) -> Output {
        let mut events = vec![Event::ClusterChanged(self.record_cluster_change(
            at,
            description,
            change,
        ))];

        let mut removed = 0;
        for (name, ids) in removals {
            removed += ids.len() as u32;
            let kind = InstanceChangeKind::Deregistered(change.author.identity.clone());
            events.extend(self.remove_synced(at, change.at, kind, &name, &ids));
        }

        let outcome = Outcome::SourceChanged {
            changed: true,
            removed,
        };
        Output { outcome, events }
    }
}

/// Selects the instances to remove. Unless forced, each service must keep a ready instance.
fn plan_removals<'a>(
    services: impl Iterator<Item = &'a Service>,
    instances_label: &str,
    change: &Change,
    should_remove: impl Fn(&Instance) -> bool,
) -> Result<Removals, Rejection> {
    let mut removals = Vec::new();
    for service in services {
        if !change.force {
            service.check_ready_without(instances_label, &should_remove)?;
        }

        let leaving = service
            .instances()
            .filter(|instance| should_remove(instance));
        let ids: Vec<_> = leaving.map(|instance| instance.id().clone()).collect();
        if !ids.is_empty() {
            removals.push((service.name().clone(), ids));
        }
    }
    Ok(removals)
}

fn source_label(request: &RemoveSource) -> String {
    match &request.namespace {
        Some(namespace) => format!("{}/{namespace}", request.source),
        None => request.source.to_string(),
    }
}

fn unchanged() -> Output {
    Output::without_events(Outcome::SourceChanged {
        changed: false,
        removed: 0,
    })
}
