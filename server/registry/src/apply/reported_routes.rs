//! Recovers the routes of a lost cluster. Instances report them when they register, and sources
//! with their instances.
//!
//! The first registration of a service creates a route that gives all traffic
//! to the instance's group. That group may be a dark one. So a reported route
//! replaces a route that a first registration created. This also applies if the
//! first registration was in a lost cluster and its route was reported. Of
//! several routes from first registrations, the earliest one is used.
//!
//! Reports count only for a short time after the first registration. Later, the route of a service
//! changes only by operators. Reports also end with the first decision of an operator, even if it
//! asks for the current weights.
//!
//! A reported route does not replace a route that was restored from a snapshot. While a group of
//! the restored route has no READY instance, callers follow the newest reported route.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::command::{Change, KnownRoute};
use crate::model::group::Group;
use crate::model::history::{ChangeKind, RouteChange};
use crate::model::limits::GROUPS_MAX;
use crate::model::name::GroupName;
use crate::model::policy::RoutePolicy;
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::{NewRoute, Service};
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

/// How long after the first registration of a service a reported route can replace the first one.
/// All instances of a lost cluster register again as soon as they reach the new one.
const RECOVERY_WINDOW: Duration = Duration::from_secs(600);

/// Whether a reported route becomes the route of the service. It does if the service has no route,
/// a route from a later first registration, or a route from an older report of the same cluster.
/// `time` is the time of the report.
pub(crate) fn should_recover(service: &Service, time: Timestamp, known: &KnownRoute) -> bool {
    let only_change = match service.history.len() {
        1 => service.history.back(),
        _ => None,
    };

    // Reports count only for a short time. The clocks of two replicas may differ, so a report can
    // seem older than the change, and the difference is taken in both directions.
    if only_change.is_some_and(|first| time.abs_diff(first.at) > RECOVERY_WINDOW) {
        return false;
    }
    // A report replaces neither a route that an operator has confirmed nor one from a snapshot.
    if service.is_confirmed || service.known_route.is_some() {
        return false;
    }

    let replaces = match only_change {
        Some(first) => replaces_first_route(known, first),
        None => service.history.is_empty(),
    };
    replaces && can_have_groups(service, &known.route())
}

/// Whether a reported route wins against the route that the change `first` has set.
fn replaces_first_route(known: &KnownRoute, first: &RouteChange) -> bool {
    match first.kind {
        ChangeKind::Created => known.received_at <= first.at,
        ChangeKind::Recovered {
            cluster,
            revision,
            first_registration_at,
        } => match (first_registration_at, known.first_registration_at) {
            // Both routes come from first registrations, and the earlier registration wins.
            (Some(current), Some(reported)) => {
                reported < current || (reported == current && known.is_guess())
            }
            // A route that was changed after its first registration wins against one that was not.
            (Some(_), None) => true,
            (None, Some(_)) => false,
            // The newer route wins, but revisions can be compared only within one cluster.
            (None, None) => cluster == known.cluster && revision < known.revision,
        },
        _ => false,
    }
}

/// Whether the service has room for the groups of a route, and all of them may get calls.
fn can_have_groups(service: &Service, route: &Route) -> bool {
    // A group is removed with its last instance, so only the history may show its teardown.
    let was_torn_down = |name: &GroupName| {
        service.other_changes().any(|change| {
            change.kind == ChangeKind::Teardown && change.subject.as_deref() == Some(name.as_str())
        })
    };
    let is_retiring =
        |name| service.group(name).is_some_and(|group| group.retiring) || was_torn_down(name);

    let groups: BTreeSet<_> = service.groups.keys().chain(route.groups()).collect();
    groups.len() <= GROUPS_MAX
        && !route
            .groups()
            .any(|name| is_retiring(name) || name.is_remote())
}

/// Makes a reported route the first route of the service. Removes the replaced
/// route from the history: a rollback to it would give the traffic to a dark
/// group.
pub(crate) fn recover(
    service: &mut Service,
    at: Revision,
    time: Timestamp,
    known: &KnownRoute,
    reporter: &Identity,
) {
    let mut change = Change {
        at: time,
        ..Change::default()
    };
    change.author.identity = reporter.clone();

    // Reports are accepted for a fixed time after the first change in the history. The recovered
    // route keeps the earlier time, because otherwise each report would extend that period.
    if let Some(first) = service.history.back() {
        change.at = change.at.min(first.at);
    }

    clear_route(service);

    let route = Arc::new(known.route());
    for name in route.groups() {
        let group = service.groups.entry(name.clone());
        group.or_insert_with_key(|name| Group::new(name.clone(), at));
    }

    let kind = ChangeKind::Recovered {
        cluster: known.cluster,
        revision: known.revision,
        first_registration_at: known.first_registration_at,
    };
    let new = NewRoute {
        route: Arc::clone(&route),
        kind,
        restored: None,
    };
    let recovery = service.set_route(at, new, &change);

    service.baseline = known.baseline;
    for (name, number) in known.release_order.iter().zip(1..) {
        if let Some(group) = service.groups.get_mut(name) {
            group.release_number = number;
        }
    }

    // Remove groups without instances that only an older report named.
    let is_named = |name: &GroupName| route.groups().any(|named| named == name);
    service
        .groups
        .retain(|name, group| group.instances > 0 || is_named(name));

    let rolled_back = known.rolled_back.iter().filter(|name| !is_named(name));
    for name in rolled_back.take(GROUPS_MAX) {
        let mark = Arc::clone(&recovery);
        match service.groups.get_mut(name) {
            Some(group) => group.rolled_back_by = Some(mark),
            None => {
                service.removed_rollbacks.insert(name.clone(), mark);
            }
        }
    }
}

/// Removes the route, its history, and what the groups remember of it.
fn clear_route(service: &mut Service) {
    service.history.clear();
    service.route = None;
    service.removed_rollbacks.clear();

    for group in service.groups.values_mut() {
        group.had_weight = false;
        group.release_number = 0;
        group.rolled_back_by = None;
    }
}

/// Whether the route of the service was just recovered from the cluster of `known`, and no operator
/// has changed it since.
pub(crate) fn was_recovered_from(service: &Service, time: Timestamp, known: &KnownRoute) -> bool {
    service.history.back().is_some_and(|newest| {
        matches!(newest.kind, ChangeKind::Recovered { cluster, .. } if cluster == known.cluster)
            && time.abs_diff(newest.at) <= RECOVERY_WINDOW
    })
}

impl KnownRoute {
    /// The route for an instance that cannot report one: its own group gets all calls. Of several
    /// guesses, the guess of the oldest process wins. `since` is the start of the process.
    pub fn guess(group: GroupName, since: Timestamp) -> KnownRoute {
        let route = Route::single(group, RoutePolicy::default());
        KnownRoute {
            cluster: 0,
            revision: Revision(0),
            received_at: since,
            weights: route.weights,
            policy: route.policy,
            first_registration_at: Some(since),
            rules: route.rules,
            bucket_order: Vec::new(),
            rolled_back: Vec::new(),
            release_order: Vec::new(),
            baseline: None,
        }
    }

    /// Whether [`Self::guess`] has created this route. No cluster has sent it, so its cluster is 0.
    fn is_guess(&self) -> bool {
        self.cluster == 0 && self.first_registration_at.is_some()
    }
}

impl Service {
    /// The guess that is the current route, if it wins against the guess `known` of another group.
    /// The caller then recovers the current guess again at the new revision, so that the other
    /// group is not newer than the route and [`Service::is_route_guessed`] sees it.
    pub(crate) fn older_guess(&self, known: &KnownRoute) -> Option<KnownRoute> {
        let since = self.guessed_since()?;
        let weights = &self.route()?.weights;

        let wins = known.is_guess()
            && *weights != known.weights
            && Some(since) <= known.first_registration_at;
        if !wins {
            return None;
        }

        let group = weights.only()?;
        Some(KnownRoute::guess(group.clone(), since))
    }

    /// If the current route is a guess, the start of the process for which it was guessed.
    fn guessed_since(&self) -> Option<Timestamp> {
        match self.history.back()?.kind {
            ChangeKind::Recovered {
                cluster: 0,
                first_registration_at,
                ..
            } => first_registration_at,
            _ => None,
        }
    }

    /// Whether the route is a guess: several groups appeared at once, without a known route.
    /// False after an operator has changed or confirmed it.
    pub fn is_route_guessed(&self) -> bool {
        if self.is_confirmed {
            return false;
        }
        let Some(first) = self.history.back() else {
            return false;
        };

        let appeared_with_route = |group: &Group| match first.kind {
            ChangeKind::Created => group.created == first.revision,
            _ => self.guessed_since().is_some() && group.created <= first.revision,
        };
        self.groups()
            .any(|group| !group.had_weight && !group.retiring && appeared_with_route(group))
    }

    /// Whether several groups have weight by a route of a lost cluster, and no operator has changed
    /// or confirmed these weights. A rollout may have been lost with that cluster.
    pub fn has_recovered_split(&self) -> bool {
        let mut same_weights = self
            .history()
            .take_while(|change| !change.changes_weights());
        !self.is_confirmed
            && self
                .route()
                .is_some_and(|route| route.weights.only().is_none())
            && same_weights.any(|change| matches!(change.kind, ChangeKind::Recovered { .. }))
    }

    /// Whether callers follow `route` already. If so, an operator has now chosen it, and reported
    /// routes end.
    pub(crate) fn confirm(&mut self, route: &Route) -> bool {
        let is_followed = self.route.as_deref() == Some(route) && self.fallback_route().is_none();
        if is_followed {
            self.is_confirmed = true;
            self.known_route = None;
        }
        is_followed
    }

    /// Marks the route as restored from a snapshot. Until an operator changes
    /// the route, instances may report newer ones.
    pub(crate) fn expect_reports(&mut self) {
        if let (None, Some(route)) = (&self.known_route, &self.route) {
            self.known_route = Some(Arc::new(KnownRoute {
                cluster: 0,
                revision: self.route_revision,
                received_at: Timestamp::UNIX_EPOCH,
                weights: route.weights.clone(),
                policy: route.policy,
                first_registration_at: None,
                rules: route.rules.clone(),
                bucket_order: route.bucket_order.clone(),
                rolled_back: Vec::new(),
                release_order: self.release_order(route),
                baseline: self.baseline,
            }));
        }
    }

    /// Stores a reported route if it is newer than the newest known one.
    pub(crate) fn record_report(&mut self, reported: &KnownRoute) {
        if let Some(newest) = &mut self.known_route
            && newest.revision < reported.revision
        {
            *newest = Arc::new(reported.clone());
        }
    }
}
