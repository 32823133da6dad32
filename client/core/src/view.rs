//! The view of a service: groups, weights and instances at one revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::policy::Policy;
use crate::rules::Rules;

/// Groups, weights and instances of a service at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    pub(crate) revision: u64,
    /// The groups, sorted by name. Every group that has an instance, weight or a rule is included.
    pub(crate) groups: Vec<Group>,
    /// The balancing policy of the route.
    pub(crate) policy: Policy,
    pub(crate) rules: Rules,
    /// The groups with weight, in the order in which they get the buckets of sticky calls.
    pub(crate) bucket_order: Vec<Arc<str>>,
    /// The last revision at which an instance was removed because another process had registered
    /// its address.
    pub(crate) address_reuse: u64,
    /// The group that a rollout judges.
    pub(crate) canary: Option<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) name: Arc<str>,
    pub(crate) state: GroupState,
    /// The weight in basis points.
    pub(crate) weight: u32,
    /// The instances of the group, sorted by id.
    pub(crate) instances: Vec<Instance>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupState {
    /// Never carried traffic.
    Dark,
    /// Has weight.
    Active,
    /// Carried traffic before.
    Standby,
    /// Rolled back, or revived after a teardown. It receives no traffic, even as a fallback.
    RolledBack,
    /// Being torn down.
    Retiring,
    /// Has the instances of another region.
    Remote,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) id: Arc<str>,
    /// `host:port`.
    pub(crate) address: Arc<str>,
    pub(crate) zone: Arc<str>,
    /// The capacity relative to the other instances of the group. It is at least 1.
    pub(crate) capacity: u32,
    pub(crate) metadata: Arc<BTreeMap<String, String>>,
    pub(crate) status: InstanceStatus,
    /// The identity that its certificate must prove. `None`: it serves plain text.
    pub(crate) tls_identity: Option<Arc<str>>,
}

/// Whether an instance takes calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstanceStatus {
    /// Takes no calls yet. Callers connect already.
    Starting,
    /// Takes calls.
    Ready,
    /// Takes calls when no instance of its group is READY and connected.
    Suspect,
    /// Takes no new calls.
    Draining,
    /// The newest view dropped it, and it is still connected. Takes calls when no instance of its
    /// group is READY and connected. The registry does not send this status; see
    /// [`crate::balance::retained_endpoints`].
    Retained,
}

impl View {
    /// The instances of all groups.
    pub(crate) fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.groups.iter().flat_map(|group| &group.instances)
    }

    /// Whether the group has instances, and all of them are draining.
    pub(crate) fn is_drained(&self, name: &str) -> bool {
        let is_draining = |instance: &Instance| instance.status == InstanceStatus::Draining;
        let group = self.groups.iter().find(|group| &*group.name == name);
        group.is_some_and(|group| {
            !group.instances.is_empty() && group.instances.iter().all(is_draining)
        })
    }
}

impl InstanceStatus {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Suspect => "suspect",
            Self::Draining => "draining",
            Self::Retained => "retained",
        }
    }

    pub(crate) fn accepts_requests(self) -> bool {
        matches!(self, Self::Ready | Self::Suspect | Self::Retained)
    }
}
