//! Defers a torn-down group's retirement while it has requests in flight (pure).

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{GroupName, ServiceName};

/// A group name qualified by its service.
pub(super) type GroupKey = (ServiceName, GroupName);

/// Groups that are waiting for in-flight requests to complete.
#[derive(Debug, Default)]
pub(super) struct DrainingGroups(BTreeMap<GroupKey, Drain>);

#[derive(Debug)]
struct Drain {
    /// When this replica first observed the teardown.
    since: Instant,
    timeout: Duration,
    leases: HashSet<LeaseKey>,
}

impl Drain {
    fn remaining(&self, now: Instant) -> Duration {
        let elapsed = now.saturating_duration_since(self.since);
        self.timeout.saturating_sub(elapsed)
    }
}

impl DrainingGroups {
    /// Starts draining a group, or updates the timeout if it is already draining.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        group: GroupKey,
        timeout: Duration,
        leases: HashSet<LeaseKey>,
    ) {
        if leases.is_empty() {
            return;
        }
        let since = self.0.get(&group).map_or(now, |drain| drain.since);
        let drain = Drain {
            since,
            timeout,
            leases,
        };
        self.0.insert(group, drain);
    }

    /// Finishes draining a group and returns the leases that must now retire.
    pub(super) fn end(&mut self, group: &GroupKey) -> HashSet<LeaseKey> {
        let drain = self.0.remove(group);
        drain.map(|drain| drain.leases).unwrap_or_default()
    }

    /// Forgets a lease. Also forgets the lease's group if it has no leases left.
    pub(super) fn remove_lease(&mut self, key: &LeaseKey) {
        self.0.retain(|_, drain| {
            drain.leases.remove(key);
            !drain.leases.is_empty()
        });
    }

    /// Returns the time until `group`'s drain times out, or `None` if it isn't draining.
    pub(super) fn remaining(&self, now: Instant, group: &GroupKey) -> Option<Duration> {
        self.0.get(group).map(|drain| drain.remaining(now))
    }

    pub(super) fn groups(&self) -> Vec<GroupKey> {
        self.0.keys().cloned().collect()
    }

    /// Removes all groups except `kept`.
    pub(super) fn retain(&mut self, kept: &HashSet<GroupKey>) {
        self.0.retain(|group, _| kept.contains(group));
    }
}

#[cfg(test)]
mod tests {
    use trimtab_registry::name::InstanceId;
    use trimtab_registry::revision::Revision;

    use super::*;

    fn group() -> GroupKey {
        let service = ServiceName::parse("catalog").expect("valid");
        (service, GroupName::parse("v1").expect("valid"))
    }

    fn lease(id: &str) -> LeaseKey {
        LeaseKey {
            service: group().0,
            instance: InstanceId::parse(id).expect("valid"),
            lease: Revision(1),
        }
    }

    #[test]
    fn repeated_teardown_updates_timeout_but_not_start_time() {
        let (mut draining, began) = (DrainingGroups::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        let leases = HashSet::from([lease("a")]);
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        draining.begin(began, group(), minutes(10), leases.clone());
        assert_eq!(draining.remaining(at(60), &group()), Some(minutes(9)));
        draining.begin(at(60), group(), minutes(2), leases.clone());
        assert_eq!(draining.remaining(at(60), &group()), Some(minutes(1)));
        assert_eq!(draining.remaining(at(180), &group()), Some(Duration::ZERO));
        assert_eq!(draining.end(&group()), leases);
        assert_eq!(draining.remaining(at(180), &group()), None);
    }

    #[test]
    fn group_is_forgotten_with_its_last_instance() {
        let mut draining = DrainingGroups::default();
        let leases = HashSet::from([lease("a"), lease("b")]);
        draining.begin(Instant::now(), group(), Duration::MAX, leases);
        draining.remove_lease(&lease("a"));
        draining.remove_lease(&lease("c"));
        assert_eq!(draining.groups(), [group()]);
        draining.remove_lease(&lease("b"));
        assert_eq!(draining.groups(), []);
    }
}
