//! Tracks a service's endpoints as views and connections change, and builds pickers from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::endpoint::{Connection, Endpoint};
use crate::balance::endpoint_stats::ConnectionState;
use crate::balance::fallback::{Candidate, CandidateGroup, Fallback};
use crate::balance::hash_buckets::rank;
use crate::balance::outlier_detection::{Host, OutlierDetector};
use crate::balance::picker::{Picker, PickerSource};
use crate::balance::picker_config::PickerConfig;
use crate::balance::picker_state::PickerState;
use crate::balance::retained_endpoints::RetainedEndpoints;
use crate::balance::slow_start::SlowStart;
use crate::balance::subset::{Health, SubsetSelector};
use crate::balance::unreachable::{UnreachableCounter, UnreachableGroups};
use crate::caller_info::CallerInfo;
use crate::load_report::Loads;
use crate::metrics::{EndpointSetMetrics, RequestCounters};
use crate::view::{Group, Instance, InstanceStatus, View};

mod report;
mod rule_groups;

/// A service's endpoints and their connections, keyed by instance ID.
#[derive(Debug)]
pub struct EndpointSet<C> {
    service: Arc<str>,
    caller: Arc<CallerInfo>,
    loads: Arc<Loads>,
    /// The latest view, exactly as received.
    received_view: Arc<View>,
    /// The cluster that sent the latest view, or `None` if the view came from the disk cache.
    cluster: Option<u64>,
    /// The latest view plus any retained endpoints.
    view: Arc<View>,
    retained: RetainedEndpoints,
    endpoints: Endpoints<C>,
    subset: SubsetSelector,
    outliers: OutlierDetector,
    slow_start: SlowStart,
    /// Group weights in the latest picker, in basis points.
    weights: Vec<(Arc<str>, u32)>,
    picker_state: PickerState,
    /// Picker state for each group targeted by a rule.
    rule_states: BTreeMap<Arc<str>, PickerState>,
    unreachable: UnreachableGroups,
    metrics: EndpointSetMetrics,
    /// The latest picker's fallback state, kept so that transitions can be logged.
    fallback: Option<Fallback>,
}

type Endpoints<C> = BTreeMap<Arc<str>, Arc<Endpoint<C>>>;

impl<C: Connection> EndpointSet<C> {
    /// Creates an empty set.
    pub fn new(caller: Arc<CallerInfo>, loads: Arc<Loads>, now: Instant) -> Self {
        Self {
            received_view: Arc::default(),
            cluster: None,
            view: Arc::default(),
            retained: RetainedEndpoints::default(),
            endpoints: BTreeMap::new(),
            subset: SubsetSelector::new(&caller.id),
            outliers: OutlierDetector::new(now),
            slow_start: SlowStart::default(),
            weights: Vec::new(),
            picker_state: PickerState::default(),
            rule_states: BTreeMap::new(),
            unreachable: UnreachableGroups::default(),
            metrics: EndpointSetMetrics::new(loads.service()),
            fallback: None,
            service: Arc::clone(loads.service()),
            caller,
            loads,
        }
    }

    /// Returns every endpoint that this process connects to.
    pub fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint<C>>> {
        self.endpoints.values()
    }

    /// Returns the group weights in the latest picker, in basis points.
    pub fn weights(&self) -> &[(Arc<str>, u32)] {
        &self.weights
    }

    /// Applies a new view, keeping the connections of endpoints that are still listed.
    ///
    /// `connect` is called with the address and TLS identity of each new endpoint.
    ///
    /// `cluster` identifies the cluster that sent the view, or is `None` for a view loaded from the
    /// disk cache. Cached addresses may have been reassigned, so those endpoints aren't retained
    /// when the next view drops them.
    pub fn apply_view(
        &mut self,
        view: Arc<View>,
        cluster: Option<u64>,
        now: Instant,
        connect: impl FnMut(&Arc<str>, Option<&Arc<str>>) -> Arc<C>,
    ) {
        // Check whether an address has been reused since the previous view. Revisions aren't
        // comparable across clusters, so after a cluster change, any reported reuse counts.
        let known_revision = if cluster == self.cluster {
            self.received_view.revision
        } else {
            0
        };
        let has_address_reuse = view.address_reuse_revision > known_revision;

        let is_healthy = |instance: &Instance| is_healthy(&self.endpoints, instance);
        let retained = self.retained.apply_view(
            &self.received_view,
            &view,
            has_address_reuse,
            is_healthy,
            now,
        );
        if retained > 0 {
            tracing::info!(
                service = &*self.service,
                revision = view.revision,
                retained,
                "connected instances are missing from the latest view; keeping them as a last \
                 resort"
            );
        }

        self.received_view = view;
        self.cluster = cluster;
        self.set_endpoints(self.retained.add_to(&self.received_view), now, connect);

        for endpoint in self.endpoints.values() {
            if endpoint.status != InstanceStatus::Retained {
                endpoint.stats().set_listed(cluster.is_some());
            }
        }
    }

    /// Releases retained endpoints, refreshes subsets, detects outliers and advances slow start.
    ///
    /// Returns `true` if the picker needs rebuilding. Connection changes also require a rebuild,
    /// but aren't reported here.
    pub fn tick(
        &mut self,
        now: Instant,
        mut connect: impl FnMut(&Arc<str>, Option<&Arc<str>>) -> Arc<C>,
        rng: &mut impl Rng,
    ) -> bool {
        let is_healthy = |instance: &Instance| is_healthy(&self.endpoints, instance);
        let released = self.retained.release(is_healthy, now);
        let has_subset = |group: &Group| self.subset_size(group).is_some();
        // A subset can change without a new view, because disconnected instances are replaced.
        // Recompute subsets on every tick.
        if released || self.view.groups.iter().any(has_subset) {
            let view = self.retained.add_to(&self.received_view);
            self.set_endpoints(view, now, &mut connect);
        }

        let ejections_changed = self.detect_outliers(now, rng);
        let slow_start_advanced = self.slow_start.advance(now);
        // Avoiding an endpoint doesn't need a new picker, so nothing else would update its gauge.
        self.update_metrics(now);
        released || ejections_changed || slow_start_advanced
    }

    /// Returns when [`EndpointSet::tick`] is next due.
    ///
    /// Tick sooner if a connection changes state or an endpoint reaches its failure limit.
    pub fn next_tick(&self) -> Instant {
        let release = self.retained.next_release().into_iter();
        let times = release.chain(self.slow_start.next_step());
        times.fold(self.outliers.next_check(), Instant::min)
    }

    /// Builds a picker from the current view and connection states.
    pub fn picker(&mut self, now: Instant, rng: &mut impl Rng) -> Picker<Arc<Endpoint<C>>> {
        let view = Arc::clone(&self.view);
        let caller = Arc::clone(&self.caller);
        self.weights = view
            .groups
            .iter()
            .map(|group| (Arc::clone(&group.name), group.weight))
            .collect();

        let groups = view
            .groups
            .iter()
            .map(|group| CandidateGroup {
                name: Arc::clone(&group.name),
                state: group.state,
                weight: group.weight,
                candidates: self.candidates(group),
            })
            .collect();
        let prefers_zone = view.policy.prefer_zone && !caller.zone.is_empty();
        let config = PickerConfig {
            fallback: view.policy.fallback,
            balancing: view.policy.balancing,
            zone: prefers_zone.then_some(&*caller.zone),
            bucket_order: &view.bucket_order,
        };

        let by_weight = Picker::new(groups, &config, &mut self.picker_state, rng);
        let rule_pickers = self.rule_pickers(&config, rng);
        let unreachable = self.unreachable_counter(by_weight.fallback(), now, rng);
        let source = PickerSource {
            view: Arc::clone(&view),
            endpoints: self.endpoints.values().map(Arc::clone).collect(),
        };
        let picker = by_weight
            .with_rule_groups(rule_pickers)
            .with_unreachable(unreachable)
            .with_source(source);

        self.configure_load_reports();
        self.log_fallback(picker.fallback());
        self.update_metrics(now);
        picker
    }

    /// Returns a counter for the requests that unreachable groups would have received, or `None` if
    /// there are no such groups.
    fn unreachable_counter(
        &mut self,
        fallback: &Fallback,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<UnreachableCounter> {
        // Leave out drained groups, which are unreachable on purpose. We can't rely on the registry
        // to discard their counts: it only does that during the drain, and our report could arrive
        // long after the drain ends.
        let mut groups = fallback.unreachable.clone();
        groups.retain(|group| !self.view.is_drained(group));

        let mut weights = self.weights.clone();
        weights.sort_by_cached_key(|(group, _)| rank(&self.view.bucket_order, group));

        self.unreachable
            .update(&groups, &weights, &self.loads, now, rng)
    }

    /// Enables the extra reporting that canary analysis needs while traffic is split across groups.
    fn configure_load_reports(&self) {
        let weighted = self.weights.iter().filter(|(_, weight)| *weight > 0);
        let is_split = weighted.count() > 1;

        let canary = if is_split {
            self.view.canary.as_ref()
        } else {
            None
        };
        self.loads.set_canary(canary, self.caller.reads_bodies);
    }

    /// Returns the group's endpoints whose status allows traffic, connected or not.
    fn candidates(&self, group: &Group) -> Vec<Candidate<Arc<Endpoint<C>>>> {
        let candidate = |instance: &Instance| {
            let endpoint = self.endpoints.get(&instance.id)?;
            Some(Candidate {
                target: Arc::clone(endpoint),
                stats: Arc::clone(endpoint.stats()),
                id_hash: endpoint.id_hash,
                zone: Arc::clone(&endpoint.zone),
                capacity: instance.capacity.max(1),
                slow_start_step: self.slow_start.step(&instance.id),
                is_ready: instance.status == InstanceStatus::Ready,
                is_ejected: endpoint.is_ejected(),
                state: endpoint.connection.state(),
            })
        };

        group
            .instances
            .iter()
            .filter(|instance| instance.status.accepts_requests())
            .filter_map(candidate)
            .collect()
    }

    /// Returns one flag per instance in `group`: `true` if this caller should connect to the
    /// instance.
    ///
    /// Without subsetting, every instance is selected. With subsetting, disconnected instances get
    /// replacements, and connections beyond the subset size are deducted from `spare`.
    fn select_instances(
        &self,
        group: &Group,
        endpoints: &Endpoints<C>,
        spare: &mut usize,
    ) -> Vec<bool> {
        let Some(size) = self.subset_size(group) else {
            return vec![true; group.instances.len()];
        };

        let health = |instance: &Instance| {
            let endpoint = endpoints.get(&instance.id);
            let state = endpoint.map(|endpoint| endpoint.connection.state());
            match (instance.status, state) {
                (
                    InstanceStatus::Ready | InstanceStatus::Suspect | InstanceStatus::Retained,
                    Some(ConnectionState::Reconnecting | ConnectionState::Disconnected),
                )
                | (InstanceStatus::Draining, _) => Health::NotConnected,
                (InstanceStatus::Ready, _) => Health::Alive,
                (InstanceStatus::Suspect | InstanceStatus::Retained, _) => Health::LastResort,
                (InstanceStatus::Starting, _) => Health::NotServing,
            }
        };

        let instances: Vec<_> = group
            .instances
            .iter()
            .map(|instance| (&instance.id, health(instance)))
            .collect();
        self.subset.select(size, spare, &instances)
    }

    /// Returns how much of the caller's connection limit remains after filling every group's
    /// subset.
    fn spare_connections(&self) -> usize {
        let sizes = self
            .view
            .groups
            .iter()
            .map(|group| self.subset_size(group).unwrap_or(group.instances.len()));
        self.caller.connections_max.saturating_sub(sizes.sum())
    }

    /// Returns how many of the group's instances to connect to, or `None` for all of them.
    fn subset_size(&self, group: &Group) -> Option<usize> {
        let policy_max = self
            .view
            .policy
            .subset_size
            .map_or(usize::MAX, |size| size.get() as usize);

        // Groups draw on a shared connection limit in descending order of weight, with ties broken
        // by name. Every group gets at least one connection so that it can receive traffic.
        let has_priority =
            |other: &&Group| (other.weight, &group.name) > (group.weight, &other.name);
        let reserved_connections: usize = self
            .view
            .groups
            .iter()
            .filter(has_priority)
            .map(|other| other.instances.len().min(policy_max))
            .sum();
        let available = self
            .caller
            .connections_max
            .saturating_sub(reserved_connections)
            .max(1);

        let size = policy_max.min(available);
        (size < group.instances.len()).then_some(size)
    }

    /// Rebuilds the endpoints from `view` and closes connections that are no longer needed.
    fn set_endpoints(
        &mut self,
        view: Arc<View>,
        now: Instant,
        mut connect: impl FnMut(&Arc<str>, Option<&Arc<str>>) -> Arc<C>,
    ) {
        self.slow_start.apply_view(&self.view, &view, now);
        self.view = view;

        let mut previous = std::mem::take(&mut self.endpoints);
        let mut spare = self.spare_connections();
        for group in &self.view.groups {
            let group_load = self.loads.group(&group.name);
            let selected = self.select_instances(group, &previous, &mut spare);

            for (instance, is_selected) in group.instances.iter().zip(selected) {
                // A draining instance doesn't exit until its connections close, so close ours.
                // In-flight requests still complete.
                let is_wanted = is_selected && instance.status != InstanceStatus::Draining;

                let mut existing = previous.remove(&instance.id);
                let obsolete =
                    existing.take_if(|existing| has_moved(existing, instance) || !is_wanted);
                if let Some(obsolete) = obsolete {
                    obsolete.connection.close();
                }
                if !is_wanted {
                    continue;
                }

                let connection = match &existing {
                    Some(existing) => reuse_connection(existing, instance),
                    None => connect(&instance.address, instance.tls_identity.as_ref()),
                };
                let endpoint = Endpoint {
                    id: Arc::clone(&instance.id),
                    id_hash: xxh3_64(instance.id.as_bytes()),
                    group: Arc::clone(&group.name),
                    zone: Arc::clone(&instance.zone),
                    status: instance.status,
                    metadata: Arc::clone(&instance.metadata),
                    tls_identity: instance.tls_identity.clone(),
                    connection,
                    group_load: Arc::clone(&group_load),
                    metrics: self.instance_counters(existing.as_deref(), group, instance),
                };
                self.endpoints
                    .insert(Arc::clone(&instance.id), Arc::new(endpoint));
            }
        }

        // Any remaining endpoints are no longer in the view.
        for endpoint in previous.into_values() {
            endpoint.connection.close();
        }
    }

    /// Returns an instance's request counters, or `None` if per-instance metrics are disabled.
    ///
    /// The counters are labeled by group, so those in `existing` are only reused if the instance's
    /// group hasn't changed.
    fn instance_counters(
        &self,
        existing: Option<&Endpoint<C>>,
        group: &Group,
        instance: &Instance,
    ) -> Option<RequestCounters> {
        if let Some(existing) = existing
            && existing.group == group.name
            && existing.metrics.is_some()
        {
            return existing.metrics.clone();
        }

        self.caller
            .instance_metrics
            .then(|| RequestCounters::for_instance(&self.service, &group.name, &instance.id))
    }

    /// Runs outlier detection and returns `true` if any ejection started or ended.
    fn detect_outliers(&mut self, now: Instant, rng: &mut impl Rng) -> bool {
        let hosts = self.endpoints.values().map(|endpoint| Host {
            id: &endpoint.id,
            group: &endpoint.group,
            counters: &endpoint.stats().outliers,
            is_serving: endpoint.status == InstanceStatus::Ready
                && endpoint.connection.state() == ConnectionState::Connected,
        });
        let hosts: Vec<Host<'_>> = hosts.collect();

        let policy = &self.view.policy.outliers;
        let changes = self.outliers.detect(now, policy, &hosts, rng);
        for change in &changes {
            self.report_ejection(change);
        }

        !changes.is_empty()
    }
}

/// Returns `true` if the instance's address or TLS identity has changed.
fn has_moved<C: Connection>(endpoint: &Endpoint<C>, instance: &Instance) -> bool {
    *endpoint.connection.address() != instance.address
        || endpoint.tls_identity != instance.tls_identity
}

/// Returns `existing`'s connection, to be reused when the endpoint is rebuilt for `instance`.
fn reuse_connection<C: Connection>(existing: &Endpoint<C>, instance: &Instance) -> Arc<C> {
    // Connection attempts may have failed before the instance became ready. Skip the backoff so
    // that it can start receiving traffic right away.
    if instance.status == InstanceStatus::Ready && existing.status != InstanceStatus::Ready {
        existing.connection.retry_now();
    }
    Arc::clone(&existing.connection)
}

/// Returns `true` if the endpoint is still connected to the process that the registry listed.
fn is_healthy<C: Connection>(endpoints: &Endpoints<C>, instance: &Instance) -> bool {
    let endpoint = endpoints.get(&instance.id);
    endpoint
        .is_some_and(|endpoint| endpoint.stats().is_connected() && endpoint.stats().is_verified())
}
