//! Callers that use an older route than the current one, and for how long (pure).

use std::cmp::Reverse;
use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::LaggingCaller;

use crate::callers::cluster_acks::Acks;
use crate::convert;

const LISTED_MAX: usize = 100;

/// A caller, and the time since the first change that it has not confirmed; `None` if it has
/// confirmed nothing yet.
pub(crate) type CallerLag<'a> = (&'a CallerAck, Option<Duration>);

/// Callers that use an older route, the most overdue first. `changes` has the route revisions and
/// their age.
pub(crate) fn list<'a>(acks: &'a Acks, changes: &[(u64, Duration)]) -> Vec<CallerLag<'a>> {
    let laggards = acks.laggards.iter();
    let mut lagging: Vec<CallerLag<'_>> = laggards
        .map(|caller| (caller, lag(caller.revision, changes)))
        .collect();
    lagging.sort_by_key(|(caller, lag)| (caller.caller_id.is_empty(), Reverse(*lag)));
    lagging
}

/// The age of the first of `changes` after the revision that a caller has confirmed.
pub(super) fn lag(confirmed: u64, changes: &[(u64, Duration)]) -> Option<Duration> {
    // A caller that has confirmed nothing is only new.
    if confirmed == 0 {
        return None;
    }

    let missed = changes.iter().filter(|(at, _)| *at > confirmed);
    let (_, age) = missed.min_by_key(|(at, _)| *at)?;
    Some(*age)
}

pub(crate) fn messages(lagging: &[CallerLag<'_>]) -> Vec<LaggingCaller> {
    let listed = lagging.iter().take(LISTED_MAX);
    let messages = listed.map(|(caller, lag)| LaggingCaller {
        caller_id: caller.caller_id.clone(),
        name: caller.name.clone(),
        kind: caller.kind.clone(),
        replica_id: caller.replica,
        revision: caller.revision,
        lag: lag.map(convert::duration),
    });
    messages.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let lagging = list(&acks, &changes);
        let ages = lagging
            .iter()
            .map(|(caller, age)| (caller.name.as_str(), *age));
        let expected = [
            ("web-3", Some(seconds(240))),
            ("web-1", Some(seconds(1))),
            ("new", None),
        ];
        assert_eq!(ages.collect::<Vec<_>>(), expected);
    }
}
