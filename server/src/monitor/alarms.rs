//! All alarms, one file for each subject. docs/reference/alarms.md lists the kinds.
//!
//! Other modules expose facts. The modules here decide whether a fact is a problem, and what the
//! operator should do.

use std::cmp::Reverse;
use std::time::Duration;

use trimtab_proto::v1::{Action, Alarm, AlarmKind, Severity};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::timestamp::Timestamp;

use crate::{advice, convert};

mod address_conflicts;
pub(crate) mod callers;
pub(super) mod causes;
pub(crate) mod certificates;
pub(crate) mod cluster;
pub(super) mod failover;
mod instances;
pub(crate) mod mass_expiry;
pub(crate) mod other_clusters;
pub(crate) mod other_replicas;
mod pods;
mod recovered_split;
pub(crate) mod replica;
pub(crate) mod requests;
mod rollback_advice;
pub(crate) mod rollout;
pub(crate) mod route;
pub(crate) mod service;
pub(crate) mod sources;

/// Sorts the most severe alarms first. Alarms of one severity keep their order.
pub(crate) fn sort(alarms: &mut [Alarm]) {
    alarms.sort_by_key(|alarm| Reverse(alarm.severity));
}

/// Creates an alarm with the severity of its kind.
fn alarm(kind: AlarmKind, message: impl Into<String>) -> Alarm {
    Alarm {
        kind: kind.into(),
        severity: severity(kind).into(),
        message: message.into(),
        ..Alarm::default()
    }
}

/// Creates an alarm about one replica.
pub(crate) fn replica_alarm(
    replica_id: ReplicaId,
    kind: AlarmKind,
    message: impl Into<String>,
) -> Alarm {
    Alarm {
        replica_id: replica_id.0,
        ..alarm(kind, message)
    }
}

fn severity(kind: AlarmKind) -> Severity {
    match kind {
        AlarmKind::ServiceDown
        | AlarmKind::FailedOver
        | AlarmKind::HighErrorRate
        | AlarmKind::RouteOutdated
        | AlarmKind::CertificateExpiring
        | AlarmKind::NoLeader
        | AlarmKind::LogsDiverged
        | AlarmKind::StateDiverged
        | AlarmKind::TaskFailing
        | AlarmKind::ClusterIdMismatch => Severity::Critical,
        AlarmKind::CertificateRenewalDue | AlarmKind::RollingUpdate => Severity::Warning,
        AlarmKind::Unspecified
        | AlarmKind::FailoverUnavailable
        | AlarmKind::GroupDown
        | AlarmKind::TooFewInstances
        | AlarmKind::InstancesSuspect
        | AlarmKind::MassExpiry
        | AlarmKind::InstanceConflict
        | AlarmKind::ReleaseHighErrorRate
        | AlarmKind::ReleaseHighLatency
        | AlarmKind::TrafficSplitMismatch
        | AlarmKind::CallersLagging
        | AlarmKind::UpdatesRejected
        | AlarmKind::CallersUnknown
        | AlarmKind::InstanceHighErrorRate
        | AlarmKind::RolloutHeld
        | AlarmKind::CheckOverdue
        | AlarmKind::WeightsBypassed
        | AlarmKind::RouteUnconfirmed
        | AlarmKind::SourceStale
        | AlarmKind::ReplicaUnreachable
        | AlarmKind::ReplicaDisk
        | AlarmKind::ReplicaLagging
        | AlarmKind::Overloaded
        | AlarmKind::SizeQuota
        | AlarmKind::AuditLogFailing
        | AlarmKind::CertificateInvalid
        | AlarmKind::Plaintext
        | AlarmKind::EurekaBridgeFailing
        | AlarmKind::WebhookFailing => Severity::Error,
    }
}

/// The start of a problem that has this age.
fn since(now: Timestamp, age: Duration) -> Option<prost_types::Timestamp> {
    now.checked_sub(age).map(convert::timestamp)
}

/// `target` is the group or the instance that the verb needs.
fn action(verb: Verb, service: &ServiceName, target: &str) -> Option<Action> {
    Some(advice::action(verb, service.as_str(), target))
}

fn command(line: impl Into<String>) -> Option<Action> {
    Some(advice::command(line.into()))
}

#[cfg(test)]
fn texts(alarms: impl IntoIterator<Item = Alarm>) -> Vec<String> {
    alarms.into_iter().map(|alarm| alarm.to_string()).collect()
}
