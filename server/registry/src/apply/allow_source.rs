//! Decisions of operators about sources: allow or deny a namespace, and remove a source.

use crate::model::cluster_changes::Subject;
use crate::model::command::{AllowSource, Change, RemoveSource};
use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::Instance;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::outcome::{Done, Outcome};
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
        asked: &AllowSource,
    ) -> Result<Done, Rejection> {
        let verb = if asked.deny { "deny" } else { "allow" };
        let what = format!("{verb} {} in service {}", asked.from, asked.service);
        let subject = Subject {
            service: Some(asked.service.clone()),
            names: vec![asked.from.to_string()],
            revokes: false,
        };

        self.change_cluster_once(&asked.change, what, subject, |registry| {
            registry.set_allowed(at, asked)
        })
    }

    fn set_allowed(&mut self, at: Position, asked: &AllowSource) -> Result<Done, Rejection> {
        let AllowSource {
            service,
            from,
            deny,
            change,
        } = asked;

        // There is nothing to do if the namespace is already allowed or denied as requested.
        let is_allowed = self.allowed_in(service).contains(from);
        if is_allowed != *deny {
            return Ok(unchanged());
        }

        if !deny {
            self.decide_allowed(service, from, *deny)?;
            let what = format!("allow {from} in service {service}");
            return Ok(self.conclude(at, what, change, Vec::new()));
        }

        let leaves =
            |instance: &Instance| instance.origin().is_some_and(|origin| origin.from == *from);
        let what = format!("the instances of {from}");
        let removals = plan_removals(self.service(service).into_iter(), &what, change, leaves)?;

        self.decide_allowed(service, from, *deny)?;
        let what = format!("deny {from} in service {service}");
        Ok(self.conclude(at, what, change, removals))
    }

    pub(crate) fn remove_source(
        &mut self,
        at: Position,
        asked: &RemoveSource,
    ) -> Result<Done, Rejection> {
        let what = format!("remove source {}", source_label(asked));
        self.change_cluster_once(&asked.change, what, Subject::default(), |registry| {
            registry.remove_instances_of(at, asked)
        })
    }

    fn remove_instances_of(
        &mut self,
        at: Position,
        asked: &RemoveSource,
    ) -> Result<Done, Rejection> {
        let RemoveSource {
            source,
            namespace,
            change,
        } = asked;

        // A repeated request may find the source gone because its first attempt has removed it.
        // That is not an error.
        if !self.sources().contains(source) && self.cluster_request(change).is_none() {
            return Err(Missing::Source(source.clone()).into());
        }

        let leaves = |instance: &Instance| {
            instance.origin().is_some_and(|origin| {
                origin.from.source == *source
                    && namespace
                        .as_ref()
                        .is_none_or(|only| origin.from.namespace == *only)
            })
        };
        let what = format!("the instances of source {}", source_label(asked));

        // The source may have come back while this request was delayed.
        let mut instances = self.services_of(source).flat_map(Service::instances);
        if let Some(started) = change.started
            && instances.any(|instance| leaves(instance) && instance.lease > started)
        {
            let what = format!("remove {what}");
            return Err(Rejection::Overtaken { what });
        }
        drop(instances);

        let removals = plan_removals(self.services_of(source), &what, change, leaves)?;
        if removals.is_empty() {
            return Ok(unchanged());
        }

        Ok(self.conclude(at, format!("remove {what}"), change, removals))
    }

    /// Records a change, and removes its instances.
    fn conclude(
        &mut self,
        at: Position,
        what: String,
        change: &Change,
        removals: Removals,
    ) -> Done {
        let mut events = vec![Event::ClusterChanged(self.record_at(at, what, change))];

        let mut removed = 0;
        for (name, ids) in removals {
            removed += ids.len() as u32;
            let kind = InstanceChangeKind::Deregistered(change.author.identity.clone());
            events.extend(self.remove_synced(at, change.at_ms, kind, &name, &ids));
        }

        let outcome = Outcome::SourceChanged {
            changed: true,
            removed,
        };
        Done { outcome, events }
    }
}

/// Returns the instances that leave. Without `force`, each service must keep a ready instance.
fn plan_removals<'a>(
    services: impl Iterator<Item = &'a Service>,
    what: &str,
    change: &Change,
    leaves: impl Fn(&Instance) -> bool,
) -> Result<Removals, Rejection> {
    let mut removals = Vec::new();
    for service in services {
        if !change.force {
            service.check_ready_without(what, &leaves)?;
        }

        let leaving = service.instances().filter(|instance| leaves(instance));
        let ids: Vec<_> = leaving.map(|instance| instance.id().clone()).collect();
        if !ids.is_empty() {
            removals.push((service.name().clone(), ids));
        }
    }
    Ok(removals)
}

fn source_label(asked: &RemoveSource) -> String {
    match &asked.namespace {
        Some(namespace) => format!("{}/{namespace}", asked.source),
        None => asked.source.to_string(),
    }
}

fn unchanged() -> Done {
    Done::without_events(Outcome::SourceChanged {
        changed: false,
        removed: 0,
    })
}
