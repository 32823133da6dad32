//! Checks every pick against the caller's view, connections and previous picks.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{View, WatchResponse};
use trimtab_registry::name::ServiceName;
use trimtab_tests::simulated_caller::Picked;

use crate::expected::{Expected, Member, ServingGroup, expect};
use crate::lost_registry;
use crate::machines::machine_index;
use crate::planted::PlantedBug;
use crate::requests::{Call, Stickiness};
use crate::vanished_instances::{RetainedInstances, prune_retained};
use crate::world::{SERVICES, World};

/// The record of one caller's picks for one service.
#[derive(Debug, Default)]
pub(crate) struct Picks {
    /// The oldest revision that requests may use. Raised when the caller acks or a switch is
    /// reported as complete.
    pub(crate) floor: u64,
    /// Instances that the caller has retained after their removal from the view.
    pub(crate) held: RetainedInstances,
    /// The share that the caller gives each group. [`World::check_shares`] checks it.
    pub(crate) weights: BTreeMap<String, u32>,
    /// The ids of the instances that the caller has ejected.
    pub(crate) ejected: BTreeSet<String>,
    /// The instances that may be picked, until the view or a connection changes.
    pub(crate) expected: Option<Expected>,
    run: Option<Run>,
}

/// Consecutive picks with the same shares.
#[derive(Debug)]
struct Run {
    shares: Vec<(String, u32)>,
    requests: u64,
    of: BTreeMap<String, u64>,
    /// How many requests a group may deviate from its share.
    tolerance: f64,
}

impl Picks {
    /// Replaces the expected picks, resetting the request counts if the shares have changed.
    fn expects(&mut self, expected: Expected) {
        let continues = self
            .run
            .as_ref()
            .is_some_and(|run| expected.has_shares(run));
        if !continues {
            self.run = None;
        }
        self.expected = Some(expected);
    }

    /// Returns whether the view and policy allow any connected instance.
    pub(crate) fn has_available_instance(&self) -> bool {
        let groups = self.expected.as_ref().map(|expected| &expected.groups);
        groups.is_some_and(|groups| groups.values().any(|group| group.has_connection))
    }

    /// Counts a request and checks that every group's traffic is within tolerance of its share.
    fn count(&mut self, group: &str) -> Result<(), String> {
        let Some(expected) = self.expected.as_ref().filter(|expected| expected.weighted) else {
            self.run = None;
            return Ok(());
        };
        if !self
            .run
            .as_ref()
            .is_some_and(|run| expected.has_shares(run))
        {
            let groups = expected.groups.iter();
            let shares: Vec<_> = groups
                .map(|(name, group)| (name.clone(), group.weight))
                .collect();
            self.run = Some(Run {
                tolerance: 2.0 * expected.weights.len().saturating_sub(1).max(1) as f64,
                shares,
                requests: 0,
                of: BTreeMap::new(),
            });
        }
        let Some(run) = &mut self.run else {
            return Ok(());
        };
        run.requests += 1;
        *run.of.entry(group.to_owned()).or_default() += 1;
        let whole: u32 = run.shares.iter().map(|(_, weight)| weight).sum();
        for (name, weight) in &run.shares {
            let due = run.requests as f64 * f64::from(*weight) / f64::from(whole);
            let had = run.of.get(name).copied().unwrap_or(0) as f64;
            if (had - due).abs() > run.tolerance + 1e-9 {
                return Err(format!(
                    "{name} received {had} of {} requests, but its share is {due} ({:?})",
                    run.requests, run.shares
                ));
            }
        }
        Ok(())
    }
}

impl Expected {
    fn has_shares(&self, run: &Run) -> bool {
        let shares = self.groups.iter().map(|(name, group)| (name, group.weight));
        let of_run = run.shares.iter().map(|(name, weight)| (name, *weight));
        self.weighted && shares.eq(of_run)
    }
}

impl Expected {
    /// Checks that a retry goes to an untried instance if there is one, and that a non-sticky
    /// request's first retry prefers the same group.
    fn check_retry(&self, call: &Call, (group, instance): (&str, &str)) -> Result<(), String> {
        let is_new = |member: &Member| !call.tried.contains(&member.id);
        let has_new = |group: &ServingGroup| group.instances.iter().any(is_new);
        let is_again = call.tried.iter().any(|tried| tried == instance);
        if is_again && self.groups.values().any(has_new) {
            return Err(format!(
                "retried {instance} despite untried instances in {self:?}"
            ));
        }
        let home = self
            .groups
            .get(&call.failed_in)
            .filter(|group| has_new(group));
        let leaves = call.failed_in != group && call.stickiness == Stickiness::Nothing;
        if call.attempts == 1 && leaves && home.is_some() {
            return Err(format!(
                "a request that failed in {} was retried in {group} instead of {home:?}",
                call.failed_in
            ));
        }
        Ok(())
    }
}

impl World {
    /// Recomputes the expected picks after a view, connection or ejection change.
    pub(crate) fn expect_picks(&mut self, number: usize, service: usize) -> Result<(), String> {
        let caller = &mut self.callers[number];
        let used = caller.core.used(SERVICES[service]);
        let name = ServiceName::parse(SERVICES[service]).expect("a name");
        let view = self.ledger.view_at(&name, used);
        let weights = caller.core.weights(SERVICES[service]).iter();
        let weights = weights.map(|(name, weight)| (name.to_string(), *weight));
        caller.picks[service].weights = weights.collect();
        let mut held = std::mem::take(&mut caller.picks[service].held);
        prune_retained(&mut held, view, caller, service, self.now);
        let expected = expect(used, view, &held, caller, service);
        caller.picks[service].held = held;
        caller.picks[service].expects(expected);
        self.check_shares(number, service)
    }

    /// Checks that a caller's weights match the route in its current view.
    fn check_shares(&self, number: usize, service: usize) -> Result<(), String> {
        let (caller, name) = (&self.callers[number], SERVICES[service]);
        let parsed = ServiceName::parse(name).expect("a name");
        let Some(view) = self.ledger.view_at(&parsed, caller.core.used(name)) else {
            return Ok(());
        };
        let route = view.route.weights.iter();
        let mut due = BTreeMap::from_iter(route.map(|(group, weight)| (group.to_string(), weight)));
        let mut used = caller.picks[service].weights.clone();
        for weights in [&mut due, &mut used] {
            weights.retain(|_, weight| *weight > 0);
        }
        if used == due {
            return Ok(());
        }
        Err(format!(
            "caller {number} has the wrong weights for {name}: {used:?}, expected {due:?}"
        ))
    }

    /// Checks that a pick is valid or, if `picked` is `None`, that the request had to wait.
    pub(crate) fn check_pick(
        &mut self,
        number: usize,
        call: &Call,
        picked: Option<&Picked>,
        is_first: bool,
    ) -> Result<(), String> {
        let service = call.service;
        let wrong = |what: String| Err(format!("caller {number} of {}: {what}", SERVICES[service]));
        let caller = &mut self.callers[number];
        let used = caller.core.used(SERVICES[service]);
        let picks = &mut caller.picks[service];
        if used < picks.floor {
            return wrong(format!(
                "using revision {used}, expected at least {}",
                picks.floor
            ));
        }
        let Some(expected) = &picks.expected else {
            return Ok(());
        };
        let Some(picked) = picked else {
            let all_connected = expected.groups.values().all(|group| group.has_connection);
            picks.run = None;
            if !expected.groups.is_empty() && all_connected {
                return wrong(format!("nothing was picked despite {expected:?}"));
            }
            return Ok(());
        };
        if picked.revision() != expected.revision {
            return wrong(format!(
                "picked with revision {}, expected {used}",
                picked.revision()
            ));
        }
        let (group, instance) = (picked.group(), picked.instance());
        let serving_group = expected
            .groups
            .get(group)
            .filter(|serving_group| serving_group.has(instance));
        if serving_group.is_none() {
            return wrong(format!(
                "picked {instance} of {group}, not one of {expected:?}"
            ));
        }
        if call.tried.is_empty() && !is_first {
            // Picks for queued requests aren't counted, so restart the share check.
            picks.run = None;
            return Ok(());
        }
        if !is_first {
            return expected.check_retry(call, (group, instance)).or_else(wrong);
        }
        match call.stickiness {
            Stickiness::Nothing => picks.count(group).or_else(wrong),
            // Sticky requests don't advance the group rotation.
            Stickiness::Key(_) | Stickiness::Bucket(_) => Ok(()),
        }
    }

    /// Checks that a watch response matches the log and that its view wasn't already stale when the
    /// replica started.
    pub(crate) fn check_response(
        &mut self,
        number: usize,
        stream: u64,
        response: &WatchResponse,
    ) -> Result<(), String> {
        let parsed = |name: &str| ServiceName::parse(name).map_err(|error| error.to_string());
        match &response.kind {
            Some(ResponseKind::View(update)) => {
                self.counts.views += 1;
                let service = parsed(&update.service)?;
                self.ledger
                    .check_view(&service, update.revision, &update.view)?;
                self.check_not_stale(number, stream, &service, update.revision)?;
            }
            Some(ResponseKind::Delta(delta)) => {
                self.counts.deltas += 1;
                let service = parsed(&delta.service)?;
                self.ledger
                    .check_delta(&service, delta.revision, delta.digest)?;
                self.check_not_stale(number, stream, &service, delta.revision)?;
            }
            Some(ResponseKind::Absent(absent)) => {
                let service = parsed(&absent.service)?;
                self.ledger.check_absent(&service, absent.revision)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn check_not_stale(
        &self,
        number: usize,
        stream: u64,
        service: &ServiceName,
        revision: u64,
    ) -> Result<(), String> {
        let at = &self.streams[stream as usize];
        let machine = &self.machines[machine_index(at.replica)];
        let floor = machine.newest_at_start.get(service).copied().unwrap_or(0);
        if machine.life == at.replica_generation && revision < floor {
            return Err(format!(
                "caller {number} received revision {revision} of {service} from replica {}, \
                 which started after revision {floor}",
                at.replica
            ));
        }
        Ok(())
    }

    /// Returns whether the planted bug alters views. If so, the digest comparison is skipped so
    /// that the intended check has to catch it.
    pub(crate) fn tampers_with_views(&self) -> bool {
        self.setup.planted == Some(PlantedBug::DarkGroupsUnused)
    }

    /// Applies any planted bug that alters a response before the caller reads it.
    pub(crate) fn tamper(&mut self, number: usize, response: &mut WatchResponse) {
        let planted = self.setup.planted;
        if planted == Some(PlantedBug::KeepsOldRoute) {
            return self.keep_old_route(number, response);
        }
        if planted == Some(PlantedBug::ClusterIdIgnored)
            && let Some(ResponseKind::Welcome(welcome)) = &mut response.kind
        {
            welcome.cluster_id = lost_registry::CLUSTER;
        }
        if !self.tampers_with_views() {
            return;
        }
        let Some(ResponseKind::View(update)) = &mut response.kind else {
            return;
        };
        let Ok(mut view) = View::decode(update.view.clone()) else {
            return;
        };
        let policy = view.route.as_mut().and_then(|route| route.policy.as_mut());
        if let Some(policy) = policy {
            policy.set_fallback(trimtab_proto::v1::FallbackPolicy::Standby);
        }
        update.view = view.encode_to_vec().into();
        update.checksum = trimtab_proto::checksum(&update.view);
    }

    /// Implements `KeepsOldRoute` by copying the caller's current route into the new view.
    fn keep_old_route(&mut self, number: usize, response: &mut WatchResponse) {
        let Some(ResponseKind::View(update)) = &mut response.kind else {
            return;
        };
        let service = ServiceName::parse(&update.service).expect("a name");
        let used = self.callers[number].core.used(&update.service);
        let before = self.ledger.view_at(&service, used);
        let Ok(mut view) = View::decode(update.view.clone()) else {
            return;
        };
        if let Some(before) = before {
            let bytes = trimtab_server::callers::views::encode::encode_view(before)
                .update
                .view;
            view.route = View::decode(bytes).ok().and_then(|before| before.route);
            update.view = view.encode_to_vec().into();
            update.checksum = trimtab_proto::checksum(&update.view);
        }
    }
}
