//! Alarms about callers that use an older route, reject updates, or cannot be counted (pure).

use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::name::ServiceName;
use trimtab_registry::printable::quoted;

use super::{alarm, command, since};
use crate::admin::callers_behind::Behind;

use crate::callers::connected::DNS;
use crate::callers::connected::acked_revisions::CallerCount;

const NAMED_MAX: usize = 5;

/// Time after which a caller is late.
const ALARM_AFTER: Duration = Duration::from_secs(2);

/// Time after which a DNS client is late. DNS clients may use an answer for 5 seconds.
const DNS_ALARM_AFTER: Duration = Duration::from_secs(10);

/// One alarm for all callers that are late.
pub(in crate::admin) fn late(behind: &[Behind<'_>], now_ms: u64) -> Option<Alarm> {
    let late = behind.iter().filter_map(|(caller, behind_for)| {
        let after = match caller.kind.as_str() {
            DNS => DNS_ALARM_AFTER,
            _ => ALARM_AFTER,
        };
        Some((&caller.name, behind_for.filter(|age| *age >= after)?))
    });
    let late: Vec<(&String, Duration)> = late.collect();
    let longest = late.iter().map(|(_, age)| *age).max()?;
    let named = late.iter().take(NAMED_MAX);
    let named = named.map(|(name, age)| format!("{} for {} s", quoted(name), age.as_secs()));
    let named = named.collect::<Vec<_>>().join(", ");
    let more = match late.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let message = format!("callers that use an older route: {named}{more}");
    Some(Alarm {
        since: since(now_ms, longest),
        ..alarm(AlarmKind::CallersBehind, message)
    })
}

/// As [`late`], without names of callers, for lists of many services.
pub(in crate::admin) fn late_by_count(
    service: &ServiceName,
    count: CallerCount,
    changes: &[(u64, Duration)],
) -> Option<Alarm> {
    let (_, age) = changes.iter().max_by_key(|(revision, _)| *revision)?;
    let behind = count.callers.saturating_sub(count.confirmed);
    (behind > 0 && *age >= DNS_ALARM_AFTER).then(|| {
        let message = format!("{behind} of {} callers use an older route", count.callers);
        Alarm {
            advice: "To see which".to_owned(),
            action: command(format!("trimtab status {service}")),
            ..alarm(AlarmKind::CallersBehind, message)
        }
    })
}

/// One alarm for all rejections: callers of one kind reject for the same reason.
pub(in crate::admin) fn rejections(stock: &[&CallerAck]) -> Option<Alarm> {
    let rejecting = || stock.iter().filter(|caller| !caller.refusal.is_empty());
    let first = rejecting().next()?;
    let message = format!(
        "{} of the callers by xDS reject updates and keep their last configuration; {}: {:?}",
        rejecting().count(),
        quoted(&format!("{} ({})", first.name, first.kind)),
        first.refusal
    );
    Some(alarm(AlarmKind::UpdatesRejected, message))
}

/// One alarm for each of these reasons why callers may be missing.
pub(in crate::admin) fn unknown(
    reasons: impl IntoIterator<Item = String>,
) -> impl Iterator<Item = Alarm> {
    let reasons = reasons.into_iter();
    reasons.map(|reason| alarm(AlarmKind::CallersUnknown, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_by_number_are_late_10_seconds_after_a_change() {
        let name = ServiceName::parse("catalog").unwrap();
        let alarm = |confirmed, age| {
            let count = CallerCount {
                callers: 3,
                confirmed,
            };
            let changes = [(7, Duration::from_secs(age)), (5, Duration::from_secs(60))];
            late_by_count(&name, count, &changes)
        };
        assert!(alarm(2, 10).is_some_and(|alarm| alarm.message.starts_with("1 of 3 callers")));
        assert_eq!((alarm(2, 9), alarm(3, 60)), (None, None));
    }

    #[test]
    fn alarm_names_late_callers_and_starts_with_the_first_missed_change() {
        let caller = |name: &str| CallerAck {
            name: name.to_owned(),
            ..CallerAck::default()
        };
        let (stuck, busy, new) = (caller("web-3"), caller("web-1"), caller("new"));
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let behind = [(&stuck, seconds(240)), (&busy, seconds(1)), (&new, None)];
        let raised = late(&behind, 1_000_000).expect("an alarm");
        assert_eq!(
            raised.message,
            "callers that use an older route: \"web-3\" for 240 s"
        );
        assert_eq!(raised.since.map(|since| since.seconds), Some(760));
        assert_eq!(late(&behind[1..], 1_000_000), None);
    }
}
