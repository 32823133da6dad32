//! The lines of the audit file.

use std::collections::BTreeMap;

use humantime::format_rfc3339_millis;
use serde::Serialize;
use trimtab_registry::cluster_changes::ClusterChange;
use trimtab_registry::event::{InstanceChange, InstanceChangeKind};
use trimtab_registry::history::RouteChange;
use trimtab_registry::instance::Instance;
use trimtab_registry::text::{Author, Reason};
use trimtab_registry::timestamp::Timestamp;

use super::requests::ClientRequest;
use crate::{convert, wall_clock};

/// One line. Fields that do not apply are absent.
#[derive(Debug, Default, Serialize)]
pub(super) struct Line {
    time: String,
    /// The id of the cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// The kind of a change of a service as in `trimtab history`, what happened to an instance,
    /// `cluster`, `requested` or `denied`.
    kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    service: String,
    /// The group of `instance`.
    #[serde(skip_serializing_if = "String::is_empty")]
    group: String,
    /// An instance that registered or was removed.
    #[serde(skip_serializing_if = "String::is_empty")]
    instance: String,
    /// The group or instance that was changed, or the change of the cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    change: String,
    /// The new weights, in parts per 10,000.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    weights: BTreeMap<String, u32>,
    /// The rules of the new route.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rules: Vec<String>,
    /// The client that requested the change. If an instance was removed without a request: the
    /// client that had registered it.
    identity: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    actor: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// The address of `instance`, or of the client that sent `request`.
    #[serde(skip_serializing_if = "String::is_empty")]
    address: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    request: String,
    /// How often the request was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    /// The number of lines that are missing before this one.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) dropped: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn time(at: Timestamp) -> String {
    format_rfc3339_millis(at.into()).to_string()
}

impl Line {
    pub(super) fn route(change: &RouteChange, cluster: u64) -> Line {
        let kind = convert::change(change).kind().as_str_name();

        // A change with a subject concerns one group or instance, so its line omits the route.
        let mut weights = BTreeMap::new();
        let mut rules = Vec::new();
        if change.subject.is_none() {
            let route = &change.after;
            weights.extend(
                route
                    .weights
                    .iter()
                    .map(|(group, weight)| (group.to_string(), weight)),
            );
            rules.extend(route.rules.iter().map(ToString::to_string));
        }

        Line {
            rules,
            kind: kind.trim_start_matches("CHANGE_KIND_").to_lowercase(),
            service: change.service.to_string(),
            change: change.subject.clone().unwrap_or_default(),
            weights,
            ..Line::applied(
                cluster,
                change.revision.0,
                change.at,
                &change.author,
                &change.reason,
            )
        }
    }

    pub(super) fn change(change: &ClusterChange, cluster: u64) -> Line {
        Line {
            kind: "cluster".to_owned(),
            change: change.description.clone(),
            ..Line::applied(
                cluster,
                change.revision.0,
                change.at,
                &change.author,
                &change.reason,
            )
        }
    }

    /// The line about one of the instances of a change.
    pub(super) fn instance(change: &InstanceChange, instance: &Instance, cluster: u64) -> Line {
        let (kind, identity) = match &change.kind {
            InstanceChangeKind::Registered => ("registered", instance.registered_by()),
            InstanceChangeKind::Deregistered(by) => ("deregistered", by),
            InstanceChangeKind::Expired => ("expired", instance.registered_by()),
            InstanceChangeKind::AddressReused => ("address_reused", instance.registered_by()),
            InstanceChangeKind::Revoked(by) => ("revoked", by),
        };

        Line {
            time: time(change.at),
            cluster: format!("{cluster:016x}"),
            revision: Some(change.revision.0),
            kind: kind.to_owned(),
            service: change.service.to_string(),
            group: instance.group().to_string(),
            instance: instance.id().to_string(),
            identity: identity.to_string(),
            address: instance.address().to_string(),
            ..Line::default()
        }
    }

    fn applied(
        cluster: u64,
        revision: u64,
        at: Timestamp,
        author: &Author,
        reason: &Reason,
    ) -> Line {
        Line {
            time: time(at),
            cluster: format!("{cluster:016x}"),
            revision: Some(revision),
            identity: author.identity.to_string(),
            actor: author.actor.to_string(),
            reason: reason.to_string(),
            ..Line::default()
        }
    }

    pub(super) fn request(request: &ClientRequest, count: u64) -> Line {
        let kind = if request.is_denied {
            "denied"
        } else {
            "requested"
        };
        Line {
            time: time(wall_clock::now()),
            kind: kind.to_owned(),
            service: request.service.clone().unwrap_or_default(),
            identity: request.identity.clone(),
            address: request.address.to_string(),
            request: request.request.clone(),
            count: Some(count),
            ..Line::default()
        }
    }
}
