//! Alarms for callers that lag behind the route, reject updates or can't be counted (pure).

use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;
use trimtab_registry::plural::pluralize;
use trimtab_registry::printable::quoted;
use trimtab_registry::timestamp::Timestamp;

use super::{action, alarm, since};
use crate::callers::connected::acked_revisions::CallerCount;
use crate::callers::kind;
use crate::monitor::lagging_callers::{CallerLag, RevisionAge, lag};

const LISTED_MAX: usize = 5;

/// How long a caller may take to ack a change. Callers that poll or cache are allowed longer.
const LAG_THRESHOLD: Duration = Duration::from_secs(2);

/// Facts about a service's callers.
///
/// Only `count` determines whether an alarm fires, so the service list and the detailed status
/// always agree.
#[derive(Debug, Default)]
pub(crate) struct CallerFacts<'a> {
    pub(crate) count: CallerCount,
    /// Lagging callers to name in the message. Empty when listing multiple services.
    pub(crate) lagging: &'a [CallerLag<'a>],
    /// One of the callers that rejected an update, to quote in the alarm. One example is enough,
    /// because callers of the same kind reject updates for the same reason.
    pub(crate) rejection: Option<&'a CallerAck>,
}

/// Returns a single alarm covering all lagging callers.
pub(super) fn lagging_alarm(
    service: &ServiceName,
    callers: &CallerFacts<'_>,
    changes: &[RevisionAge],
    now: Timestamp,
) -> Option<Alarm> {
    let count = &callers.count;
    let late_for = count
        .lowest_behind
        .iter()
        .filter_map(|(seconds, lowest_revision)| {
            lag(*lowest_revision, changes).filter(|age| is_late(*age, *seconds))
        });
    let longest = late_for.max()?;

    let raised = if callers.lagging.is_empty() {
        let lagging = count.callers.saturating_sub(count.confirmed);
        let message = format!(
            "{lagging} of {} callers are using an outdated route",
            count.callers
        );
        summary_alarm(service, AlarmKind::CallersLagging, message)
    } else {
        let message = format!(
            "callers are using an outdated route: {}",
            lagging_names(callers.lagging)
        );
        alarm(AlarmKind::CallersLagging, message)
    };
    Some(Alarm {
        since: since(now, longest),
        ..raised
    })
}

fn is_late(lag: Duration, confirms_within_seconds: u32) -> bool {
    lag >= LAG_THRESHOLD.max(Duration::from_secs(confirms_within_seconds.into()))
}

fn lagging_names(lagging: &[CallerLag<'_>]) -> String {
    let mut late = lagging.iter().filter_map(|CallerLag { caller, lag }| {
        let seconds = kind::profile(caller).confirms_within_seconds;
        let age = lag.filter(|age| is_late(*age, seconds))?;
        Some((&caller.name, age))
    });

    let names = late
        .by_ref()
        .take(LISTED_MAX)
        .map(|(name, age)| format!("{} for {} s", quoted(name), age.as_secs()))
        .collect::<Vec<_>>()
        .join(", ");
    match late.count() {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// Returns a single alarm covering all callers that reject updates.
pub(super) fn rejection_alarm(service: &ServiceName, callers: &CallerFacts<'_>) -> Option<Alarm> {
    let rejecting = callers.count.rejecting;
    if rejecting == 0 {
        return None;
    }

    let kind = AlarmKind::UpdatesRejected;
    let message = format!(
        "{} rejected an update and kept the previous configuration",
        pluralize(rejecting, "caller")
    );
    Some(match callers.rejection {
        Some(first) => {
            let name = quoted(&format!("{} ({})", first.name, first.kind));
            alarm(
                kind,
                format!("{message}; {name} reported {:?}", first.nack_message),
            )
        }
        None => summary_alarm(service, kind, message),
    })
}

fn summary_alarm(service: &ServiceName, kind: AlarmKind, message: String) -> Alarm {
    Alarm {
        advice: "To list them".to_owned(),
        action: action(Verb::Status, service, ""),
        ..alarm(kind, message)
    }
}

/// Returns an alarm for each reason that the caller list may be incomplete.
pub(in crate::monitor) fn incomplete_list_alarms(
    reasons: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = Alarm> {
    let reasons = reasons.into_iter();
    reasons.map(|reason| alarm(AlarmKind::CallersUnknown, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the alarm for a caller that missed a change `age` seconds ago.
    fn alarm_after(age: u64, confirms_within: u32, lagging: &[CallerLag<'_>]) -> Option<Alarm> {
        let mut callers = CallerFacts {
            lagging,
            ..CallerFacts::default()
        };
        (callers.count.callers, callers.count.confirmed) = (3, 2);
        callers.count.add_lagging(confirms_within, 5);
        let changes = [(8, 0), (7, age), (5, 600)].map(|(revision, age)| RevisionAge {
            revision,
            age: Duration::from_secs(age),
        });
        lagging_alarm(
            &ServiceName::parse("catalog").unwrap(),
            &callers,
            &changes,
            Timestamp::from_millis(1_000_000),
        )
    }

    #[test]
    fn lag_threshold_is_2_seconds_unless_profile_allows_longer() {
        for (confirms_within, age) in [(0, 2), (10, 10)] {
            assert_eq!(alarm_after(age - 1, confirms_within, &[]), None);
            let raised = alarm_after(age, confirms_within, &[]).expect("an alarm");
            assert_eq!(raised.message, "1 of 3 callers are using an outdated route");
        }
    }

    #[test]
    fn alarm_names_late_callers_and_starts_with_the_first_missed_change() {
        let caller = |name: &str| CallerAck {
            name: name.to_owned(),
            ..CallerAck::default()
        };
        let (stuck, busy, new) = (caller("web-3"), caller("web-1"), caller("new"));
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let lagging = [(&stuck, seconds(240)), (&busy, seconds(1)), (&new, None)]
            .map(|(caller, lag)| CallerLag { caller, lag });
        let raised = alarm_after(240, 0, &lagging).expect("an alarm");
        assert_eq!(
            raised.message,
            "callers are using an outdated route: \"web-3\" for 240 s"
        );
        assert_eq!(raised.since.map(|since| since.seconds), Some(760));
    }
}
