//! Checks every pick of a caller against its view, its connections and its earlier picks.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use trimtab_proto::v1::watch_response::Kind as Said;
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
    /// The oldest revision that calls may use. The caller has confirmed it, or a switch to it was
    /// reported as complete.
    pub(crate) floor: u64,
    /// The instances that the caller keeps although a view dropped them.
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
    /// By how many calls a group may differ from its share.
    tolerance: f64,
}

impl Picks {
    /// Sets what is expected after the view or a connection changed. The run of calls continues
    /// only if the shares stay the same.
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

    /// Whether an instance is available, by the view and the route's policy.
    pub(crate) fn has_available_instance(&self) -> bool {
        let groups = self.expected.as_ref().map(|expected| &expected.groups);
        groups.is_some_and(|groups| groups.values().any(|group| group.has_connection))
    }

    /// Counts a call, and checks that the calls of each group are close to its share.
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
                    "{name} had {had} of {} calls, its share is {due} ({:?})",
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
    /// Checks a retry. It must go to an instance that the call has not tried, and first to one of
    /// the same group. If there is no such instance, it may go to any.
    fn check_retry(&self, call: &Call, (group, instance): (&str, &str)) -> Result<(), String> {
        let is_new = |member: &Member| !call.tried.contains(&member.id);
        let has_new = |group: &ServingGroup| group.instances.iter().any(is_new);
        let is_again = call.tried.iter().any(|tried| tried == instance);
        if is_again && self.groups.values().any(has_new) {
            return Err(format!("{instance} is tried again before {self:?}"));
        }
        let home = self
            .groups
            .get(&call.failed_in)
            .filter(|group| has_new(group));
        let leaves = call.failed_in != group && call.stickiness == Stickiness::Nothing;
        if call.attempts == 1 && leaves && home.is_some() {
            return Err(format!(
                "a call that failed in {} went to {group} before {home:?}",
                call.failed_in
            ));
        }
        Ok(())
    }
}

impl World {
    /// Updates what is expected after a change of the view, of a connection or of the ejected
    /// instances.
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

    /// Checks that the shares of a caller are those of the route that it uses.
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
            "caller {number} gives the groups of {name} {used:?}, and should give them {due:?}"
        ))
    }

    /// Checks a pick, or that no instance was available.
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
            return wrong(format!("calls follow {used}, {} was promised", picks.floor));
        }
        let Some(expected) = &picks.expected else {
            return Ok(());
        };
        let Some(picked) = picked else {
            let all_connected = expected.groups.values().all(|group| group.has_connection);
            picks.run = None;
            if !expected.groups.is_empty() && all_connected {
                return wrong(format!("no call got through though {expected:?}"));
            }
            return Ok(());
        };
        if picked.revision() != expected.revision {
            return wrong(format!("picked by {}, not {used}", picked.revision()));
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
            // Some picks were not counted, so begin a new run.
            picks.run = None;
            return Ok(());
        }
        if !is_first {
            return expected.check_retry(call, (group, instance)).or_else(wrong);
        }
        match call.stickiness {
            Stickiness::Nothing => picks.count(group).or_else(wrong),
            // A sticky call takes no turn in the order of groups.
            Stickiness::Key(_) | Stickiness::Bucket(_) => Ok(()),
        }
    }

    /// Checks a message of a replica. Its content must have been true, and not older than what the
    /// replica must know.
    pub(crate) fn check_response(
        &mut self,
        number: usize,
        stream: u64,
        response: &WatchResponse,
    ) -> Result<(), String> {
        let parsed = |name: &str| ServiceName::parse(name).map_err(|error| error.to_string());
        match &response.kind {
            Some(Said::View(update)) => {
                self.counts.views += 1;
                let service = parsed(&update.service)?;
                self.ledger
                    .check_view(&service, update.revision, &update.view)?;
                self.check_not_stale(number, stream, &service, update.revision)?;
            }
            Some(Said::Delta(delta)) => {
                self.counts.deltas += 1;
                let service = parsed(&delta.service)?;
                self.ledger
                    .check_delta(&service, delta.revision, delta.digest)?;
                self.check_not_stale(number, stream, &service, delta.revision)?;
            }
            Some(Said::Absent(absent)) => {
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
                "caller {number} was shown {revision} of {service} by replica {}, which began \
                 when {floor} was known",
                at.replica
            ));
        }
        Ok(())
    }

    /// Whether a planted bug alters views. Checksums would show that too, but another check must
    /// find the bug.
    pub(crate) fn tampers_with_views(&self) -> bool {
        self.setup.planted == Some(PlantedBug::DarkGroupsUnused)
    }

    /// Planted bugs: alters a message before the caller reads it.
    pub(crate) fn tamper(&mut self, number: usize, response: &mut WatchResponse) {
        let planted = self.setup.planted;
        if planted == Some(PlantedBug::KeepsOldRoute) {
            return self.keep_old_route(number, response);
        }
        if planted == Some(PlantedBug::ClusterIdIgnored)
            && let Some(Said::Welcome(welcome)) = &mut response.kind
        {
            welcome.cluster_id = lost_registry::CLUSTER;
        }
        if !self.tampers_with_views() {
            return;
        }
        let Some(Said::View(update)) = &mut response.kind else {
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

    /// Puts the old route into the new view.
    fn keep_old_route(&mut self, number: usize, response: &mut WatchResponse) {
        let Some(Said::View(update)) = &mut response.kind else {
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
