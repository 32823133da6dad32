//! The audit log's line format.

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

/// An audit log record. Fields that don't apply are omitted.
#[derive(Debug, Default, Serialize)]
pub(super) struct Line {
    time: String,
    /// The cluster ID, in hex.
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// A change kind from `trimtab history`, an instance event such as `registered`, or one of
    /// `cluster`, `requested` and `denied`.
    kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    service: String,
    /// The group that `instance` belongs to.
    #[serde(skip_serializing_if = "String::is_empty")]
    group: String,
    /// The instance that was registered or removed.
    #[serde(skip_serializing_if = "String::is_empty")]
    instance: String,
    /// The affected group or instance, or a description of a cluster change.
    #[serde(skip_serializing_if = "String::is_empty")]
    change: String,
    /// The new weights, in basis points.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    weights: BTreeMap<String, u32>,
    /// The new routing rules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rules: Vec<String>,
    /// The client that requested the change. If an instance was removed automatically, this field
    /// names the client that registered the instance.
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
    /// Number of requests that this line represents.
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    /// Number of lines dropped immediately before this one.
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

        // `subject` is set when a change affects a single group or instance. The line for such a
        // change omits the route's weights and rules.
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

    /// Builds the line for one instance affected by `change`.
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
