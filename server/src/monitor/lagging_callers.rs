//! Finds callers that are using an outdated route, and how far behind they are (pure).

use std::cmp::Reverse;
use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;

use crate::callers::cluster_acks::Acks;

/// A caller that is using an outdated route.
#[derive(Debug)]
pub(crate) struct CallerLag<'a> {
    pub(crate) caller: &'a CallerAck,
    /// The age of the oldest change that the caller hasn't acked, or `None` if it has never acked.
    pub(crate) lag: Option<Duration>,
}

/// A route revision, and how long ago it was committed.
#[derive(Debug)]
pub(crate) struct RevisionAge {
    pub(crate) revision: u64,
    pub(crate) age: Duration,
}

/// Returns the lagging callers, with named callers before anonymous ones. Each of the two is sorted
/// by lag, longest first.
pub(crate) fn list<'a>(acks: &'a Acks, changes: &[RevisionAge]) -> Vec<CallerLag<'a>> {
    let laggards = acks.laggards.iter();
    let mut lagging: Vec<CallerLag<'_>> = laggards
        .map(|caller| CallerLag {
            caller,
            lag: lag(caller.revision, changes),
        })
        .collect();
    lagging.sort_by_key(|CallerLag { caller, lag }| (caller.caller_id.is_empty(), Reverse(*lag)));
    lagging
}

/// Returns the age of the first change after revision `acked_revision`.
pub(super) fn lag(acked_revision: u64, changes: &[RevisionAge]) -> Option<Duration> {
    // A caller that hasn't acked anything yet is new rather than lagging.
    if acked_revision == 0 {
        return None;
    }

    let first_missed = changes
        .iter()
        .filter(|change| change.revision > acked_revision)
        .min_by_key(|change| change.revision)?;
    Some(first_missed.age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_measured_from_first_missed_change() {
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
        let changes = [(30, seconds(1)), (20, seconds(240)), (10, seconds(900))]
            .map(|(revision, age)| RevisionAge { revision, age });
        let lagging = list(&acks, &changes);
        let ages = lagging
            .iter()
            .map(|CallerLag { caller, lag }| (caller.name.as_str(), *lag));
        let expected = [
            ("web-3", Some(seconds(240))),
            ("web-1", Some(seconds(1))),
            ("new", None),
        ];
        assert_eq!(ages.collect::<Vec<_>>(), expected);
    }
}
