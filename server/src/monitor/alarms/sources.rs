//! Alarms for stale sources, and for Pods that may have taken a name (pure).

use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, SourceStatus, StaleNamespace};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;
use trimtab_registry::source::{NameConflict, SourceName};
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;

use super::{action, alarm, command, since};

/// How long a source may be stale before an alarm fires. This is long enough to ride out a restart
/// of the sync controller or API server.
const STALE_AFTER: Duration = Duration::from_secs(30);

pub(in crate::monitor) fn is_stale(source: &SourceStatus) -> bool {
    source.stale_for() >= Some(STALE_AFTER)
        || stale_alarms(source, Timestamp::UNIX_EPOCH).next().is_some()
}

/// Returns `true` if `source` is a link. A stale link is reported by each service's failover alarm,
/// rather than by a stale source alarm.
fn is_link(source: &str) -> bool {
    SourceName::parse(source).is_ok_and(|name| name.is_link())
}

/// Returns the alarms for a source and its namespaces.
pub(in crate::monitor) fn stale_alarms(
    source: &SourceStatus,
    now: Timestamp,
) -> impl Iterator<Item = Alarm> {
    let namespace_alarms = source
        .stale_namespaces
        .iter()
        .filter_map(move |namespace| namespace_alarm(&source.name, namespace, now));
    source_alarm(source, now)
        .into_iter()
        .chain(namespace_alarms)
}

fn namespace_alarm(source: &str, namespace: &StaleNamespace, now: Timestamp) -> Option<Alarm> {
    let alarm = match namespace.stale_for() {
        None => unwatched_namespace_alarm(source, namespace),
        Some(time) if time < STALE_AFTER => return None,
        Some(time) => Alarm {
            since: since(now, time),
            ..unreadable_namespace_alarm(source, namespace)
        },
    };

    Some(Alarm {
        details: vec![impact(namespace.instances)],
        ..alarm
    })
}

fn unwatched_namespace_alarm(source: &str, namespace: &StaleNamespace) -> Alarm {
    let name = &namespace.name;
    let message = format!("source {source} is not watching namespace {name}");
    Alarm {
        advice: "Add the namespace to sync.namespaces, or remove it from the registry if its Pods \
                 are gone"
            .to_owned(),
        action: command(format!("trimtab source remove {source}/{name}")),
        ..alarm(AlarmKind::SourceStale, message)
    }
}

fn unreadable_namespace_alarm(source: &str, namespace: &StaleNamespace) -> Alarm {
    let name = &namespace.name;
    let problem = quoted(&namespace.problem);
    let message = format!("source {source} cannot read namespace {name}: {problem}");
    Alarm {
        advice: "Restore the sync controller's permissions. If the namespace was deleted, remove \
                 it from sync.namespaces and then from the registry"
            .to_owned(),
        action: command(format!("trimtab source remove {source}/{name}")),
        ..alarm(AlarmKind::SourceStale, message)
    }
}

fn source_alarm(source: &SourceStatus, now: Timestamp) -> Option<Alarm> {
    if is_link(&source.name) {
        return None;
    }

    let time = source.stale_for().filter(|time| *time >= STALE_AFTER)?;
    let alarm = match source.problem.as_str() {
        "" => unreachable_source_alarm(&source.name, time),
        problem => failing_source_alarm(&source.name, time, problem),
    };

    Some(Alarm {
        since: since(now, time),
        details: vec![impact(source.instances)],
        ..alarm
    })
}

fn unreachable_source_alarm(name: &str, time: Duration) -> Alarm {
    let message = format!("source {name} has not reported for {} s", time.as_secs());
    Alarm {
        advice: "Start its sync controller, or remove the source if it's permanently gone"
            .to_owned(),
        action: command(format!("trimtab source remove {name}")),
        ..alarm(AlarmKind::SourceStale, message)
    }
}

fn failing_source_alarm(name: &str, time: Duration, problem: &str) -> Alarm {
    let message = format!(
        "source {name} has been failing to sync for {} s: {}",
        time.as_secs(),
        quoted(problem)
    );
    Alarm {
        advice: "Check the full error".to_owned(),
        action: command("trimtab source list"),
        ..alarm(AlarmKind::SourceStale, message)
    }
}

/// Describes what a stale source or namespace means for callers.
fn impact(instances: u32) -> String {
    format!(
        "The registry is still serving its last known {}, including any that have exited, and \
         new Pods receive no traffic",
        pluralize(instances, "instance")
    )
}

/// Returns alarms for the stale sources that have instances in `view`.
pub(in crate::monitor) fn service_alarms(
    view: &ServiceView,
    sources: &[SourceStatus],
    now: Timestamp,
) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for source in sources {
        let origins = || {
            view.instances
                .iter()
                .filter_map(|instance| instance.origin())
                .filter(|origin| origin.from.source.as_str() == source.name)
        };
        if origins().next().is_some() {
            alarms.extend(source_alarm(source, now));
        }

        let namespaces = source.stale_namespaces.iter().filter(|namespace| {
            origins().any(|origin| origin.from.namespace.as_str() == namespace.name)
        });
        alarms.extend(
            namespaces.filter_map(|namespace| namespace_alarm(&source.name, namespace, now)),
        );
    }
    alarms
}

/// Builds the alarm for a service whose name was claimed by Pods that nobody has vouched for.
pub(super) fn name_conflict_alarm(service: &ServiceName, conflict: &NameConflict) -> Alarm {
    let NameConflict {
        origin,
        instance,
        identity,
    } = conflict;
    let from = origin.from.to_string();
    let message = format!(
        "{origin} claimed the name {service} before {identity} registered instance {instance}"
    );
    Alarm {
        details: vec![format!(
            "If the Pods aren't part of {service}, they're intercepting its traffic"
        )],
        advice: format!(
            "If they belong, run `trimtab source allow {service} {from}`. Otherwise, switch to the \
             real release and remove them"
        ),
        action: action(Verb::DenySource, service, &from),
        ..alarm(AlarmKind::NameConflict, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert;

    #[test]
    fn alarm_fires_after_30_seconds_and_includes_error() {
        let text = |seconds, problem: &str| {
            let source = SourceStatus {
                name: "prod".into(),
                instances: 4,
                stale_for: Some(convert::duration(Duration::from_secs(seconds))),
                problem: problem.into(),
                ..SourceStatus::default()
            };
            source_alarm(&source, Timestamp::from_millis(100_000)).map(|alarm| alarm.to_string())
        };
        assert_eq!(text(29, "forbidden"), None);
        let gone = text(30, "").expect("an alarm");
        assert!(gone.ends_with("trimtab source remove prod"), "{gone}");
        let blind = text(30, "forbidden").expect("an alarm");
        assert!(blind.contains("for 30 s: \"forbidden\""), "{blind}");
    }
}
