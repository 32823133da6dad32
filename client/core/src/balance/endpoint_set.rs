//! The endpoints of one service: follows views and connections, and builds pickers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use trimtab_proto::COUNTED_INSTANCES_MAX;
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

/// Endpoints of one service by instance id, each with a connection.
#[derive(Debug)]
pub struct EndpointSet<C> {
    service: Arc<str>,
    caller: Arc<CallerInfo>,
    loads: Arc<Loads>,
    /// The newest view, as received.
    received: Arc<View>,
    /// The cluster that sent the newest view. `None` if an earlier process cached the view.
    cluster: Option<u64>,
    /// The newest view with the retained endpoints.
    view: Arc<View>,
    retained: RetainedEndpoints,
    endpoints: Endpoints<C>,
    subset: SubsetSelector,
    outliers: OutlierDetector,
    slow_start: SlowStart,
    /// The weight of each group in the newest picker, in basis points.
    weights: Vec<(Arc<str>, u32)>,
    picker_state: PickerState,
    /// The state of the picker of each group that a rule names.
    rule_states: BTreeMap<Arc<str>, PickerState>,
    unreachable: UnreachableGroups,
    metrics: EndpointSetMetrics,
    /// The fallback state of the newest picker. It is kept to log changes.
    fallback: Option<Fallback>,
}

type Endpoints<C> = BTreeMap<Arc<str>, Arc<Endpoint<C>>>;

impl<C: Connection> EndpointSet<C> {
    /// Creates a set without endpoints.
    pub fn new(caller: Arc<CallerInfo>, loads: Arc<Loads>, now: Instant) -> Self {
        Self {
            received: Arc::default(),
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

    /// All endpoints that this process connects to.
    pub fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint<C>>> {
        self.endpoints.values()
    }

    /// The weight of each group in the newest picker, in basis points.
    pub fn weights(&self) -> &[(Arc<str>, u32)] {
        &self.weights
    }

    /// Applies a new view. Endpoints that are still listed keep their connections. `connect` opens
    /// connections to the new endpoints, by address and TLS identity.
    ///
    /// `cluster` is the cluster that sent the view, or `None` if an earlier process cached the
    /// view. The addresses of a cached view may belong to other processes by now, so its endpoints
    /// are not retained when the next view drops them.
    pub fn apply_view(
        &mut self,
        view: Arc<View>,
        cluster: Option<u64>,
        now: Instant,
        connect: impl FnMut(&Arc<str>, Option<&Arc<str>>) -> Arc<C>,
    ) {
        // Each cluster counts its own revisions, so the known revision says nothing about a view of
        // another cluster. Any reuse of an address that such a view reports counts as new.
        let known_revision = if cluster == self.cluster {
            self.received.revision
        } else {
            0
        };
        let has_address_reuse = view.address_reuse > known_revision;

        let is_healthy = |instance: &Instance| is_healthy(&self.endpoints, instance);
        let retained =
            self.retained
                .apply_view(&self.received, &view, has_address_reuse, is_healthy, now);
        if retained > 0 {
            tracing::info!(
                service = &*self.service,
                revision = view.revision,
                retained,
                "connected instances are not in the newest view, they are kept as a last resort"
            );
        }

        self.received = view;
        self.cluster = cluster;
        self.set_endpoints(self.retained.add_to(&self.received), now, connect);

        for endpoint in self.endpoints.values() {
            if endpoint.status != InstanceStatus::Retained {
                endpoint.stats().set_listed(cluster.is_some());
            }
        }
    }

    /// Releases retained endpoints, updates the subset and detects outliers. Returns whether the
    /// picker must be rebuilt for another reason than a change of connections.
    pub fn tick(
        &mut self,
        now: Instant,
        mut connect: impl FnMut(&Arc<str>, Option<&Arc<str>>) -> Arc<C>,
        rng: &mut impl Rng,
    ) -> bool {
        let is_healthy = |instance: &Instance| is_healthy(&self.endpoints, instance);
        let released = self.retained.release(is_healthy, now);
        let has_subset = |group: &Group| self.subset_size(group).is_some();
        // A subset replaces instances that have disconnected, so it can change without a new view.
        if released || self.view.groups.iter().any(has_subset) {
            let view = self.retained.add_to(&self.received);
            self.set_endpoints(view, now, &mut connect);
        }

        let has_ejections = self.detect_outliers(now, rng);
        let has_stepped = self.slow_start.advance(now);
        released || has_ejections || has_stepped
    }

    /// The time of the next call to [`EndpointSet::tick`]. Call it earlier if a connection changes
    /// or calls fail.
    pub fn next_tick(&self) -> Instant {
        let release = self.retained.next_release().into_iter();
        let times = release.chain(self.slow_start.next_step());
        times.fold(self.outliers.next_check(), Instant::min)
    }

    /// Builds a picker from the view and the state of the connections.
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
        self.update_metrics(picker.fallback());
        self.log_fallback(picker.fallback());
        picker
    }

    /// Returns the counter for the calls to groups that cannot be reached, if there are any.
    fn unreachable_counter(
        &mut self,
        fallback: &Fallback,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<UnreachableCounter> {
        // A group that has drained is unreachable on purpose, so its calls are not counted. The
        // registry tolerates a drain too, but not in a report that arrives long after the drain.
        let mut groups = fallback.unreachable.clone();
        groups.retain(|group| !self.view.is_drained(group));

        let mut weights = self.weights.clone();
        weights.sort_by_cached_key(|(group, _)| rank(&self.view.bucket_order, group));

        self.unreachable
            .update(&groups, &weights, &self.loads, now, rng)
    }

    /// Turns on the details that a rollout needs, while several groups have weight.
    fn configure_load_reports(&self) {
        let weighted = self.weights.iter().filter(|(_, weight)| *weight > 0);
        let is_split = weighted.count() > 1;

        let instances: usize = self
            .view
            .groups
            .iter()
            .map(|group| group.instances.len())
            .sum();
        self.loads
            .set_counts_instances(is_split && instances <= COUNTED_INSTANCES_MAX);

        let canary = if is_split {
            self.view.canary.as_ref()
        } else {
            None
        };
        self.loads.set_canary(canary, self.caller.reads_bodies);
    }

    /// The endpoints of a group whose status allows calls, whether or not they are connected.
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

    /// Returns for each instance of a group whether to connect to it. Without a subset, all
    /// instances are selected. In a subset, another instance replaces a disconnected instance.
    /// Connections beyond the size of the subset are subtracted from `spare`.
    fn select(&self, group: &Group, endpoints: &Endpoints<C>, spare: &mut usize) -> Vec<bool> {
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

    /// The number of connections that the caller's limit still allows when each group has its
    /// subset.
    fn spare_connections(&self) -> usize {
        let sizes = self
            .view
            .groups
            .iter()
            .map(|group| self.subset_size(group).unwrap_or(group.instances.len()));
        self.caller.connections_max.saturating_sub(sizes.sum())
    }

    /// The number of connected instances to have in a group. `None`: all.
    fn subset_size(&self, group: &Group) -> Option<usize> {
        let policy_max = self
            .view
            .policy
            .subset_size
            .map_or(usize::MAX, |size| size.get() as usize);

        // The groups share the caller's limit of connections. Groups with more weight take their
        // connections first, and the name decides between equal weights. Each group gets at least
        // one connection, because it could otherwise take no calls.
        let has_priority =
            |other: &&Group| (other.weight, &group.name) > (group.weight, &other.name);
        let taken: usize = self
            .view
            .groups
            .iter()
            .filter(has_priority)
            .map(|other| other.instances.len().min(policy_max))
            .sum();
        let available = self.caller.connections_max.saturating_sub(taken).max(1);

        let size = policy_max.min(available);
        (size < group.instances.len()).then_some(size)
    }

    /// Replaces the endpoints with those of `view`, and closes connections that are not needed.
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
            let selected = self.select(group, &previous, &mut spare);

            for (instance, is_selected) in group.instances.iter().zip(selected) {
                // A connection closes after its last call. A draining instance waits for its
                // connections to close before it stops, so its connection must not be kept.
                let is_wanted = is_selected && instance.status != InstanceStatus::Draining;

                let mut known = previous.remove(&instance.id);
                let obsolete = known.take_if(|known| has_moved(known, instance) || !is_wanted);
                if let Some(obsolete) = obsolete {
                    obsolete.connection.close();
                }
                if !is_wanted {
                    continue;
                }

                let connection = match &known {
                    Some(known) => reuse_connection(known, instance),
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
                    metrics: self.instance_counters(known.as_deref(), group, instance),
                };
                self.endpoints
                    .insert(Arc::clone(&instance.id), Arc::new(endpoint));
            }
        }

        // The endpoints that are left over belong to instances that the view no longer lists.
        for endpoint in previous.into_values() {
            endpoint.connection.close();
        }
    }

    /// Returns the call counters of an instance, if this process counts calls for each instance.
    /// The counters have the group as a label, so those of the `known` endpoint are kept only if
    /// the instance is still in the same group.
    fn instance_counters(
        &self,
        known: Option<&Endpoint<C>>,
        group: &Group,
        instance: &Instance,
    ) -> Option<RequestCounters> {
        if let Some(known) = known
            && known.group == group.name
            && known.metrics.is_some()
        {
            return known.metrics.clone();
        }

        self.caller
            .instance_metrics
            .then(|| RequestCounters::for_instance(&self.service, &group.name, &instance.id))
    }

    /// Returns whether an endpoint was ejected, or an ejection ended.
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

/// Whether the instance has another address or TLS identity than the endpoint was connected to.
fn has_moved<C: Connection>(endpoint: &Endpoint<C>, instance: &Instance) -> bool {
    *endpoint.connection.address() != instance.address
        || endpoint.tls_identity != instance.tls_identity
}

/// Returns the connection of `known`, for the endpoint that replaces it.
fn reuse_connection<C: Connection>(known: &Endpoint<C>, instance: &Instance) -> Arc<C> {
    // Attempts to connect may have failed while the instance was not READY. Without a retry, it
    // would get no calls until the backoff has passed.
    if instance.status == InstanceStatus::Ready && known.status != InstanceStatus::Ready {
        known.connection.retry_now();
    }
    Arc::clone(&known.connection)
}

/// Whether the endpoint is connected to the process that the registry listed.
fn is_healthy<C: Connection>(endpoints: &Endpoints<C>, instance: &Instance) -> bool {
    let endpoint = endpoints.get(&instance.id);
    endpoint
        .is_some_and(|endpoint| endpoint.stats().is_connected() && endpoint.stats().is_verified())
}
