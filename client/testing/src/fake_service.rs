//! Builders for the services and instances that a test publishes.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_proto::v1::{self as wire, InstanceStatus};

use trimtab_client::Error;
use trimtab_client::policy::Policy;

/// 100% of traffic, in basis points.
const TOTAL_BASIS_POINTS: u32 = 10_000;

/// A service definition to pass to [`FakeRegistry::publish`](crate::FakeRegistry::publish).
///
/// Build one with the chaining methods. The methods that take `&mut self` are for updating it in
/// [`FakeRegistry::change`](crate::FakeRegistry::change).
#[derive(Debug, Clone)]
pub struct FakeService {
    name: String,
    weights: BTreeMap<String, u32>,
    instances: BTreeMap<String, FakeInstance>,
    policy: Policy,
    rules: Vec<wire::Rule>,
    /// Groups that have ever had weight.
    had_weight: BTreeSet<String>,
    retiring: BTreeSet<String>,
    canary: String,
    /// Revision of the latest change to either the route or the instances.
    revision: u64,
    route_revision: u64,
    bucket_order: Vec<String>,
}

/// An instance of a [`FakeService`].
///
/// This only describes the instance. The test is responsible for running a server at its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FakeInstance {
    pub(crate) id: String,
    pub(crate) group: String,
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) capacity: u32,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) status: InstanceStatus,
}

// === impl FakeService ===

impl FakeService {
    /// Creates a service with no groups or instances.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            weights: BTreeMap::new(),
            instances: BTreeMap::new(),
            policy: Policy::default(),
            rules: Vec::new(),
            had_weight: BTreeSet::new(),
            retiring: BTreeSet::new(),
            canary: String::new(),
            revision: 0,
            route_revision: 0,
            bucket_order: Vec::new(),
        }
    }

    /// Sets a group's weight in basis points, where 10,000 is 100%.
    ///
    /// The service's weights must sum to 10,000 or 0 when it is published.
    #[must_use]
    pub fn weight(mut self, group: impl Into<String>, basis_points: u32) -> Self {
        self.weights.insert(group.into(), basis_points);
        self
    }

    /// Adds an instance, replacing any with the same ID.
    #[must_use]
    pub fn instance(mut self, instance: FakeInstance) -> Self {
        self.insert_instance(instance);
        self
    }

    /// Sets the load balancing policy.
    #[must_use]
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = policy;
        self
    }

    /// Marks a group as being torn down.
    #[must_use]
    pub fn retiring(mut self, group: impl Into<String>) -> Self {
        self.retiring.insert(group.into());
        self
    }

    /// Marks a group as a rollout's canary.
    ///
    /// While it shares traffic with another group, callers sample responses for canary analysis.
    #[must_use]
    pub fn canary(mut self, group: impl Into<String>) -> Self {
        self.canary = group.into();
        self
    }

    /// Replaces the weights, in basis points. Unlisted groups lose their weight.
    pub fn set_weights(&mut self, weights: &[(&str, u32)]) {
        self.weights = weights
            .iter()
            .map(|(group, weight)| ((*group).to_owned(), *weight))
            .collect();
    }

    /// Replaces the load balancing policy.
    pub fn set_policy(&mut self, policy: Policy) {
        self.policy = policy;
    }

    /// Replaces the routing rules without validating them.
    pub fn set_rules(&mut self, rules: Vec<wire::Rule>) {
        self.rules = rules;
    }

    /// Adds an instance, replacing any with the same ID.
    pub fn insert_instance(&mut self, instance: FakeInstance) {
        self.instances.insert(instance.id.clone(), instance);
    }

    /// Sets an instance's status. Returns `false` if the instance doesn't exist.
    pub fn set_status(&mut self, id: &str, status: InstanceStatus) -> bool {
        let Some(instance) = self.instances.get_mut(id) else {
            return false;
        };
        instance.status = status;
        true
    }

    /// Removes an instance. Returns `false` if it doesn't exist.
    pub fn remove_instance(&mut self, id: &str) -> bool {
        self.instances.remove(id).is_some()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &FakeInstance> {
        self.instances.values()
    }

    /// Routes all traffic to the instance's group if the instance is ready and no group has ever
    /// had weight, as a real registry does.
    pub(crate) fn activate_first_group(&mut self, id: &str) {
        if self.had_weight.is_empty()
            && self.weights.is_empty()
            && let Some(instance) = self.instances.get(id)
            && instance.status == InstanceStatus::Ready
        {
            self.weights
                .insert(instance.group.clone(), TOTAL_BASIS_POINTS);
        }
    }

    /// Prepares the service to replace `before` at `revision`, carrying over its route history.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] unless the weights sum to 10,000 or 0.
    pub(crate) fn with_revision(
        mut self,
        revision: u64,
        before: Option<&Self>,
    ) -> Result<Self, Error> {
        self.weights.retain(|_, weight| *weight > 0);
        let sum: u64 = self.weights.values().map(|weight| u64::from(*weight)).sum();
        if !self.weights.is_empty() && sum != u64::from(TOTAL_BASIS_POINTS) {
            return Err(Error::Invalid(format!(
                "the weights of {} sum to {sum}; they must sum to {TOTAL_BASIS_POINTS}, or there must be none",
                self.name
            ).into()));
        }

        let is_same_route = before.is_some_and(|before| {
            before.weights == self.weights
                && before.policy == self.policy
                && before.rules == self.rules
        });
        self.route_revision = match before {
            Some(before) if is_same_route => before.route_revision,
            _ => revision,
        };

        let previous_order = before.map_or(&[][..], |before| &before.bucket_order);
        let position = |group: &String| previous_order.iter().position(|other| other == group);
        self.bucket_order = self.weights.keys().cloned().collect();
        self.bucket_order
            .sort_by_key(|group| (position(group), self.weights.get(group)));

        if let Some(before) = before {
            self.had_weight.extend(before.had_weight.iter().cloned());
        }
        self.had_weight.extend(self.weights.keys().cloned());
        self.revision = revision;
        Ok(self)
    }

    /// Encodes the service's view in wire format.
    pub(crate) fn encode_view(&self) -> wire::ViewUpdate {
        let names: BTreeSet<&String> = self
            .weights
            .keys()
            .chain(self.instances.values().map(|instance| &instance.group))
            .collect();
        let groups = names.into_iter().map(|name| wire::Group {
            name: name.clone(),
            state: self.state(name).into(),
        });

        let weights = self
            .weights
            .iter()
            .map(|(group, weight)| wire::GroupWeight {
                group: group.clone(),
                basis_points: *weight,
            });

        let view = wire::View {
            service: self.name.clone(),
            revision: self.revision,
            route: Some(wire::Route {
                weights: weights.collect(),
                policy: Some(wire::RoutePolicy::from(&self.policy)),
                rules: self.rules.clone(),
                bucket_order: self.bucket_order.clone(),
            }),
            route_revision: self.route_revision,
            groups: groups.collect(),
            canary: self.canary.clone(),
            instances: self.instances.values().map(FakeInstance::to_wire).collect(),
            ..wire::View::default()
        };
        trimtab_proto::view::encode(view)
    }

    fn state(&self, group: &str) -> wire::GroupState {
        if self.retiring.contains(group) {
            wire::GroupState::Retiring
        } else if self.weights.contains_key(group) {
            wire::GroupState::Active
        } else if self.had_weight.contains(group) {
            wire::GroupState::Standby
        } else {
            wire::GroupState::Dark
        }
    }
}

// === impl FakeInstance ===

impl FakeInstance {
    /// Creates a ready instance at `address` (`host:port`) with a capacity of 100.
    pub fn new(
        id: impl Into<String>,
        group: impl Into<String>,
        address: impl Into<String>,
    ) -> Self {
        Self {
            id: id.into(),
            group: group.into(),
            address: address.into(),
            zone: String::new(),
            capacity: 100,
            metadata: BTreeMap::new(),
            status: InstanceStatus::Ready,
        }
    }

    /// Sets the zone.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = zone.into();
        self
    }

    /// Sets the capacity, which determines the instance's share of its group's traffic.
    #[must_use]
    pub fn capacity(mut self, capacity: u32) -> Self {
        self.capacity = capacity;
        self
    }

    /// Adds a metadata entry.
    #[must_use]
    pub fn metadata(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.metadata.insert(key.into(), value.into());
        self
    }

    /// Sets the status.
    #[must_use]
    pub fn status(mut self, status: InstanceStatus) -> Self {
        self.status = status;
        self
    }

    pub(crate) fn to_wire(&self) -> wire::Instance {
        wire::Instance {
            id: self.id.clone(),
            group: self.group.clone(),
            address: self.address.clone(),
            zone: self.zone.clone(),
            capacity: self.capacity,
            metadata: self.metadata.clone(),
            status: self.status.into(),
            tls_identity: String::new(),
        }
    }
}
