//! Alarms about sources that are silent, and routes that were guessed for them (pure).

use std::time::Duration;

use trimtab_proto::v1::{Alarm, AlarmKind, SourceStatus, StaleNamespace};
use trimtab_registry::notice::Verb;
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;
use trimtab_registry::source::SourceName;
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;

use super::{action, alarm, command, since};

/// The time of silence after which a source has an alarm. A restart of a sync or of an apiserver
/// takes less time, so it raises none.
const STALE_AFTER: Duration = Duration::from_secs(30);

pub(in crate::monitor) fn is_stale(source: &SourceStatus) -> bool {
    source.stale_for() >= Some(STALE_AFTER)
        || stale_alarms(source, Timestamp::UNIX_EPOCH).next().is_some()
}

/// Whether a source is a link. A silent link gets no alarm here, because each service that allows
/// the link has an alarm about its failover.
fn is_link(source: &str) -> bool {
    SourceName::parse(source).is_ok_and(|name| name.is_link())
}

/// The alarms of a source and of its namespaces.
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

    // A namespace that cannot be read has the time since its problem began. A namespace that is not
    // watched has no such time, and gets its alarm at once.
    let time = namespace.stale_for();
    let (cause, advice) = match time {
        Some(time) if time < STALE_AFTER => return None,
        Some(_) => (
            format!("cannot read namespace {name}: {}", quoted(problem)),
            "Restore the rights of the sync. If the namespace is gone, take it off sync.namespaces, and",
        ),
        None => (
            format!("does not watch namespace {name}"),
            "Add it to sync.namespaces. If its Pods are gone",
        ),
    };

    let message = format!("source {source} {cause}");
    Some(Alarm {
        details: vec![format!(
            "The registry keeps its {} unchanged, and new ones get no calls",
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
        "The registry keeps its {} unchanged, also those that have ended, and new ones get no calls",
        pluralize(instances, "instance")
    );

    let seconds = time.as_secs();
    let alarm = match source.problem.as_str() {
        "" => Alarm {
            advice: "Start its sync. If the source is gone for good".to_owned(),
            action: command(format!("trimtab source remove {name}")),
            ..alarm(
                AlarmKind::SourceStale,
                format!("source {name} has been silent for {seconds} s"),
            )
        },
        problem => Alarm {
            advice: "For the whole reason".to_owned(),
            action: command("trimtab source list"),
            ..alarm(
                AlarmKind::SourceStale,
                format!(
                    "source {name} has not known its instances for {seconds} s: {}",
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

/// The alarms of the silent sources that have instances in a view.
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

pub(super) fn guessed_route(view: &ServiceView) -> Option<Alarm> {
    let group = view.route.weights.only()?;
    let message = format!(
        "the route is a guess: several groups appeared at once, and {group} got all calls because it has the oldest ready instance"
    );
    Some(Alarm {
        group: group.to_string(),
        advice: format!("Switch to the group that should get the calls. If that is {group}"),
        action: action(Verb::Switch, &view.service, group.as_str()),
        ..alarm(AlarmKind::RouteUnconfirmed, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert;

    #[test]
    fn alarm_begins_after_30_seconds_and_has_the_problem() {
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
