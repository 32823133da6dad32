//! Alarms for stale sources and guessed routes (pure).

use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, SourceStatus, StaleNamespace};
use trimtab_registry::notice::Verb;
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;
use trimtab_registry::source::SourceName;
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
    let StaleNamespace {
        name,
        instances,
        problem,
        ..
    } = namespace;

    // Unreadable namespaces get a grace period. Unwatched ones have no `stale_for` and are reported
    // immediately.
    let time = namespace.stale_for();
    let (cause, advice) = match time {
        Some(time) if time < STALE_AFTER => return None,
        Some(_) => (
            format!("cannot read namespace {name}: {}", quoted(problem)),
            "Restore the sync controller's permissions. If the namespace was deleted, remove it \
             from sync.namespaces and run",
        ),
        None => (
            format!("is not watching namespace {name}"),
            "Add it to sync.namespaces. If its Pods are gone",
        ),
    };

    let message = format!("source {source} {cause}");
    Some(Alarm {
        details: vec![format!(
            "The registry is still serving its last known {}, and new Pods receive no traffic",
            pluralize(instances, "instance")
        )],
        advice: advice.to_owned(),
        action: command(format!("trimtab source remove {source}/{name}")),
        since: time.and_then(|time| since(now, time)),
        ..alarm(AlarmKind::SourceStale, message)
    })
}

fn source_alarm(source: &SourceStatus, now: Timestamp) -> Option<Alarm> {
    if is_link(&source.name) {
        return None;
    }

    let time = source.stale_for().filter(|time| *time >= STALE_AFTER)?;
    let SourceStatus {
        name, instances, ..
    } = source;
    let effect = format!(
        "The registry is still serving its last known {}, including any that have exited, and \
         new Pods receive no traffic",
        pluralize(instances, "instance")
    );

    let seconds = time.as_secs();
    let alarm = match source.problem.as_str() {
        "" => Alarm {
            advice: "Start its sync controller. If the source is permanently gone".to_owned(),
            action: command(format!("trimtab source remove {name}")),
            ..alarm(
                AlarmKind::SourceStale,
                format!("source {name} has not reported for {seconds} s"),
            )
        },
        problem => Alarm {
            advice: "To see the full error".to_owned(),
            action: command("trimtab source list"),
            ..alarm(
                AlarmKind::SourceStale,
                format!(
                    "source {name} has been failing to sync for {seconds} s: {}",
                    quoted(problem)
                ),
            )
        },
    };

    Some(Alarm {
        since: since(now, time),
        details: vec![effect],
        ..alarm
    })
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

pub(super) fn guessed_route_alarm(view: &ServiceView) -> Option<Alarm> {
    let group = view.route.weights.only()?;
    let message = format!(
        "the route was chosen automatically: {group} receives all traffic because it has the \
         oldest ready instance"
    );
    Some(Alarm {
        group: group.to_string(),
        advice: format!(
            "Several groups registered at the same time, so switch to the intended one. To \
             confirm {group}"
        ),
        action: action(Verb::Switch, &view.service, group.as_str()),
        ..alarm(AlarmKind::RouteUnconfirmed, message)
    })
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
