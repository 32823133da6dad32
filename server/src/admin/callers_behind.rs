//! Callers that use an older route than the current one, and for how long (pure).

use std::cmp::Reverse;
use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::CallerBehind;
use trimtab_registry::name::ServiceName;
use trimtab_registry::printable::quoted;

use crate::callers::cluster_acks::Acks;
use crate::callers::connected::DNS;
use crate::callers::connected::acked_revisions::CallerCount;
use crate::convert;

const LISTED_MAX: usize = 100;

const NAMED_MAX: usize = 5;

/// Time after which a caller is late.
const ALARM_AFTER: Duration = Duration::from_secs(2);

/// Time after which a DNS client is late. DNS clients may use an answer for 5 seconds.
const DNS_ALARM_AFTER: Duration = Duration::from_secs(10);

/// A caller, and the time since the first change that it has not confirmed; `None` if it has
/// confirmed nothing yet.
pub(crate) type Behind<'a> = (&'a CallerAck, Option<Duration>);

/// Callers that use an older route, the latest first. `changes` has the route revisions and their
/// age.
pub(crate) fn list<'a>(acks: &'a Acks, changes: &[(u64, Duration)]) -> Vec<Behind<'a>> {
    let behind_for = |caller: &CallerAck| {
        let missed = changes.iter().filter(|(at, _)| *at > caller.revision);
        let first = missed.min_by_key(|(at, _)| *at);
        first.filter(|_| caller.revision > 0).map(|(_, age)| *age)
    };
    let laggards = acks.laggards.iter();
    let mut behind: Vec<Behind<'_>> = laggards
        .map(|caller| (caller, behind_for(caller)))
        .collect();
    behind.sort_by_key(|(caller, behind_for)| (caller.caller_id.is_empty(), Reverse(*behind_for)));
    behind
}

/// An alarm without names of callers, for lists of many services.
pub(crate) fn alarm_of_count(
    service: &ServiceName,
    count: CallerCount,
    changes: &[(u64, Duration)],
) -> Option<String> {
    let (_, age) = changes.iter().max_by_key(|(at, _)| *at)?;
    let behind = count.callers.saturating_sub(count.confirmed);
    (behind > 0 && *age >= DNS_ALARM_AFTER).then(|| {
        format!(
            "{behind} of {} callers use an older route: `trimtab status {service}` names them",
            count.callers
        )
    })
}

/// One alarm for all callers that are late.
pub(crate) fn alarm(behind: &[Behind<'_>]) -> Option<String> {
    let late = behind.iter().filter_map(|(caller, behind_for)| {
        let after = match caller.kind.as_str() {
            DNS => DNS_ALARM_AFTER,
            _ => ALARM_AFTER,
        };
        behind_for
            .filter(|behind_for| *behind_for >= after)
            .map(|behind_for| format!("{} for {} s", quoted(&caller.name), behind_for.as_secs()))
    });
    let late: Vec<String> = late.collect();
    let more = match late.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = late.get(..NAMED_MAX).unwrap_or(&late).join(", ");
    (!late.is_empty()).then(|| format!("callers that use an older route: {named}{more}"))
}

pub(crate) fn messages(behind: &[Behind<'_>]) -> Vec<CallerBehind> {
    let listed = behind.iter().take(LISTED_MAX);
    let messages = listed.map(|(caller, behind_for)| CallerBehind {
        caller_id: caller.caller_id.clone(),
        name: caller.name.clone(),
        kind: caller.kind.clone(),
        replica_id: caller.replica,
        revision: caller.revision,
        behind_for: behind_for.map(convert::duration),
    });
    messages.collect()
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
            alarm_of_count(&name, count, &changes)
        };
        assert!(alarm(2, 10).is_some_and(|text| text.starts_with("1 of 3 callers")));
        assert_eq!((alarm(2, 9), alarm(3, 60)), (None, None));
    }

    #[test]
    fn caller_is_behind_since_the_first_change_that_it_missed() {
        let caller = |name: &str, revision| CallerAck {
            name: name.to_owned(),
            revision,
            ..CallerAck::default()
        };
        let acks = Acks {
            laggards: vec![caller("new", 0), caller("web-1", 25), caller("web-3", 12)],
            ..Acks::default()
        };
        let seconds = Duration::from_secs;
        let changes = [(30, seconds(1)), (20, seconds(240)), (10, seconds(900))];
        let behind = list(&acks, &changes);
        let ages = behind
            .iter()
            .map(|(caller, age)| (caller.name.as_str(), *age));
        let expected = [
            ("web-3", Some(seconds(240))),
            ("web-1", Some(seconds(1))),
            ("new", None),
        ];
        assert_eq!(ages.collect::<Vec<_>>(), expected);
        let told = alarm(&behind);
        let expected = "callers that use an older route: \"web-3\" for 240 s";
        assert_eq!(told.as_deref(), Some(expected));
        assert_eq!(alarm(&behind[1..]), None);
    }
}
