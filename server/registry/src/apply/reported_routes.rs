//! Recovers routes after data loss, using the copies that instances and sources report.
//!
//! Normally, a service's *initial route* sends all traffic to the first group that becomes ready.
//! After data loss, that group could be a dark release, so a reported route replaces the initial
//! route.
//!
//! A reported route may itself have been an initial route in the previous cluster. When reports
//! conflict, a deliberately changed route beats an initial route. Between two initial routes, the
//! earlier wins.
//!
//! Reports are only accepted for a short window after the first registration. The window closes
//! early if an operator sets the route, even to its current weights.
//!
//! Reports never replace a route restored from a snapshot. However, callers temporarily follow the
//! latest report while any weighted group in the restored route has no READY instances.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::command::{Change, KnownRoute};
use crate::model::deploy::{Analysis, Deploy};
use crate::model::group::{Group, Standing};
use crate::model::history::{ChangeKind, Provenance, RouteChange};
use crate::model::limits::GROUPS_MAX;
use crate::model::name::GroupName;
use crate::model::policy::RoutePolicy;
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::{NewRoute, Service};
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

/// How long a service accepts reported routes after its first registration. The window can be
/// short, because instances re-register as soon as they reach the new cluster.
const RECOVERY_WINDOW: Duration = Duration::from_secs(600);

/// The cluster ID of a route that was guessed or restored from a snapshot.
const NO_CLUSTER: u64 = 0;

/// Returns whether to adopt a route that was reported at `time`.
///
/// The report is adopted if the service has no route. It also replaces an initial route that is
/// newer than the reported route, or a route recovered from an older revision of the same cluster.
pub(crate) fn should_recover(service: &Service, time: Timestamp, report: &KnownRoute) -> bool {
    // Never replace a route that an operator confirmed or that was restored from a snapshot.
    if service.is_confirmed || service.has_restored_route() {
        return false;
    }

    let mut changes = service.history();
    let replaces = match (changes.next(), changes.next()) {
        (None, _) => true,
        (Some(first), None) => is_in_window(first, time) && replaces_first_route(report, first),
        // The route has changed in this cluster, so every report is outdated.
        (Some(_), Some(_)) => false,
    };
    replaces && can_have_groups(service, &report.route())
}

/// Returns whether `time` is within the recovery window that `first` opened.
fn is_in_window(first: &RouteChange, time: Timestamp) -> bool {
    // Clock skew between replicas can make a report appear older than the first change.
    time.abs_diff(first.at) <= RECOVERY_WINDOW
}

/// Returns whether a reported route takes precedence over the route set by `first`.
fn replaces_first_route(report: &KnownRoute, first: &RouteChange) -> bool {
    use Provenance::{Changed, Guessed, Initial};

    match first.kind {
        ChangeKind::Created => report.received_at <= first.at,
        ChangeKind::Recovered {
            cluster,
            revision,
            provenance,
        } => match (provenance, report.provenance) {
            // The earlier route wins. A reported guess also wins a tie.
            (Guessed(since) | Initial(since), Guessed(reported)) => reported <= since,
            (Guessed(since) | Initial(since), Initial(reported)) => reported < since,
            // A deliberately changed route beats a guessed or initial route.
            (Guessed(_) | Initial(_), Changed) => true,
            (Changed, Guessed(_) | Initial(_)) => false,
            // The newer route wins, but revisions can be compared only within one cluster.
            (Changed, Changed) => cluster == report.cluster && revision < report.revision,
        },
        _ => false,
    }
}

/// Returns whether the route's groups fit within the group limit and can all receive traffic.
fn can_have_groups(service: &Service, route: &Route) -> bool {
    // A torn-down group disappears with its last instance, so check the history as well.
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

/// Installs a reported route as the service's first route.
///
/// The replaced route is erased from the history, because rolling back to it could send all traffic
/// to a dark group.
pub(crate) fn recover(
    service: &mut Service,
    revision: Revision,
    time: Timestamp,
    report: &KnownRoute,
    reporter: &Identity,
) {
    let mut change = Change {
        at: time,
        ..Change::default()
    };
    change.author.identity = reporter.clone();

    // The recovery window starts at the first history entry. Keep the earlier timestamp so that
    // each report doesn't extend the window.
    if let Some(replaced) = service.history.back() {
        change.at = change.at.min(replaced.at);
    }

    clear_route(service);

    let route = Arc::new(report.route());
    for name in route.groups() {
        let group = service.groups.entry(name.clone());
        group.or_insert_with_key(|name| Group::new(name.clone(), revision));
    }

    let kind = ChangeKind::Recovered {
        cluster: report.cluster,
        revision: report.revision,
        provenance: report.provenance,
    };
    let new = NewRoute {
        route: Arc::clone(&route),
        kind,
        restored: None,
    };
    let recovery = service.set_route(revision, new, &change);

    service.baseline = report.baseline;

    // Drop empty groups left over from an earlier report.
    let is_in_route = |name: &GroupName| route.groups().any(|named| named == name);
    service
        .groups
        .retain(|name, group| group.instances > 0 || is_in_route(name));

    recover_deploy(service, &recovery, report);
}

/// Restores the deploy record, along with the standby, withdrawn and rolled-back groups, once
/// `recovery` has installed the report's route.
pub(super) fn recover_deploy(
    service: &mut Service,
    recovery: &Arc<RouteChange>,
    report: &KnownRoute,
) {
    let revision = recovery.revision;
    service.deploy = None;

    if let Some(deploy) = &report.deploy {
        for (name, _) in deploy.previous.iter().flat_map(|weights| weights.iter()) {
            recover_idle_group(service, name, Standing::Served, revision);
        }
        recover_idle_group(service, &deploy.release, Standing::Withdrawn, revision);

        service.deploy = Some(Deploy {
            release: deploy.release.clone(),
            previous: deploy
                .previous
                .as_ref()
                .and_then(|weights| weights.without(&deploy.release)),
            bucket_order: report.bucket_order.clone(),
            started: revision,
            started_at: Timestamp::UNIX_EPOCH,
            is_replaceable: false,
            analysis: Analysis::NotStarted,
            returned_from: None,
            driver: None,
        });
    }

    for name in &report.withdrawn {
        recover_idle_group(service, name, Standing::Withdrawn, revision);
    }

    let is_in_route = |name: &GroupName| recovery.after.groups().any(|named| named == name);
    let rolled_back = report.rolled_back.iter().filter(|name| !is_in_route(name));
    for name in rolled_back.take(GROUPS_MAX) {
        let mark = Arc::clone(recovery);
        match service.groups.get_mut(name) {
            Some(group) => group.rolled_back_by = Some(mark),
            None => {
                service.removed_rollbacks.insert(name.clone(), mark);
            }
        }
    }
}

/// Sets the standing of a group with no weight, whose instances may not have registered yet.
fn recover_idle_group(
    service: &mut Service,
    name: &GroupName,
    standing: Standing,
    revision: Revision,
) {
    let has_room = service.groups.len() < GROUPS_MAX || service.group(name).is_some();
    if has_room && service.weight(name) == 0 && !name.is_remote() {
        let group = service.groups.entry(name.clone());
        group
            .or_insert_with_key(|name| Group::new(name.clone(), revision))
            .standing = standing;
    }
}

/// Clears the route, its history and the group state derived from it.
fn clear_route(service: &mut Service) {
    service.history.clear();
    service.route = None;
    service.removed_rollbacks.clear();

    for group in service.groups.values_mut() {
        group.standing = Standing::New;
        group.rolled_back_by = None;
    }
}

/// Returns whether the current route was recently recovered from the same cluster as `report`.
pub(crate) fn was_recovered_from(service: &Service, time: Timestamp, report: &KnownRoute) -> bool {
    service.history.back().is_some_and(|newest| {
        matches!(newest.kind, ChangeKind::Recovered { cluster, .. } if cluster == report.cluster)
            && is_in_window(newest, time)
    })
}

impl KnownRoute {
    /// Guesses a route for an instance that can't report one, sending all traffic to its group.
    ///
    /// `since` is the process's start time. When guesses conflict, the oldest process wins.
    pub fn guess(group: GroupName, since: Timestamp) -> KnownRoute {
        let route = Route::single(group, RoutePolicy::default());
        KnownRoute {
            cluster: NO_CLUSTER,
            revision: Revision(0),
            received_at: since,
            weights: route.weights,
            policy: route.policy,
            provenance: Provenance::Guessed(since),
            rules: route.rules,
            bucket_order: Vec::new(),
            rolled_back: Vec::new(),
            withdrawn: Vec::new(),
            deploy: None,
            baseline: None,
        }
    }
}

impl Service {
    /// Returns whether the route was restored from a snapshot, and reports are still being
    /// recorded for it. See [`Self::expect_reports`].
    fn has_restored_route(&self) -> bool {
        self.known_route.is_some()
    }

    /// Returns the current route if both it and `report` are guesses, they disagree, and the
    /// current route wins because its process started no later.
    ///
    /// The winner must be passed to `recover` again to give it the current revision. Otherwise,
    /// [`Service::is_route_guessed`] would miss the conflict, because it ignores groups that were
    /// created after the route.
    pub(crate) fn older_guess(&self, report: &KnownRoute) -> Option<KnownRoute> {
        let since = self.guessed_since()?;
        let Provenance::Guessed(reported_since) = report.provenance else {
            return None;
        };
        let weights = &self.route()?.weights;

        let wins = *weights != report.weights && since <= reported_since;
        if !wins {
            return None;
        }

        let group = weights.only()?;
        Some(KnownRoute::guess(group.clone(), since))
    }

    /// If the current route is a guess, returns the start time of the process that the guess was
    /// based on.
    fn guessed_since(&self) -> Option<Timestamp> {
        match self.history.back()?.kind {
            ChangeKind::Recovered {
                provenance: Provenance::Guessed(since),
                ..
            } => Some(since),
            _ => None,
        }
    }

    /// Returns whether the route was guessed because several groups appeared with no known route.
    ///
    /// Returns `false` once an operator has changed or confirmed the route.
    pub fn is_route_guessed(&self) -> bool {
        if self.is_confirmed {
            return false;
        }
        let Some(newest) = self.history.back() else {
            return false;
        };

        let appeared_with_route = |group: &Group| match newest.kind {
            ChangeKind::Created => group.created == newest.revision,
            _ => self.guessed_since().is_some() && group.created <= newest.revision,
        };
        self.groups().any(|group| {
            group.standing == Standing::New && !group.retiring && appeared_with_route(group)
        })
    }

    /// Returns whether a traffic split was recovered and no operator has changed or confirmed it.
    ///
    /// Such a split may belong to a rollout that was lost with the previous cluster.
    pub fn has_recovered_split(&self) -> bool {
        let is_split = self
            .route()
            .is_some_and(|route| route.weights.only().is_none());
        if self.is_confirmed || !is_split {
            return false;
        }

        self.history()
            .take_while(|change| !change.changes_weights())
            .any(|change| matches!(change.kind, ChangeKind::Recovered { .. }))
    }

    /// Confirms `route` if callers already follow it, and returns whether they do.
    ///
    /// Once a route is confirmed, reported routes are ignored.
    pub(crate) fn confirm(&mut self, route: &Route) -> bool {
        let is_followed = self.route.as_deref() == Some(route) && self.fallback_route().is_none();
        if is_followed {
            self.is_confirmed = true;
            self.known_route = None;
        }
        is_followed
    }

    /// Starts recording the routes that instances report, which may be newer than a route restored
    /// from a snapshot. Recording stops when an operator changes the route.
    pub(crate) fn expect_reports(&mut self) {
        if let (None, Some(route)) = (&self.known_route, &self.route) {
            self.known_route = Some(Arc::new(KnownRoute {
                cluster: NO_CLUSTER,
                revision: self.route_revision,
                received_at: Timestamp::UNIX_EPOCH,
                weights: route.weights.clone(),
                policy: route.policy,
                provenance: Provenance::Changed,
                rules: route.rules.clone(),
                bucket_order: route.bucket_order.clone(),
                rolled_back: Vec::new(),
                withdrawn: Vec::new(),
                deploy: None,
                baseline: self.baseline,
            }));
        }
    }

    /// Stores a reported route if it's the newest seen since a snapshot restore.
    pub(crate) fn record_report(&mut self, report: &KnownRoute) {
        if let Some(newest) = &mut self.known_route
            && newest.revision < report.revision
        {
            *newest = Arc::new(report.clone());
        }
    }
}
