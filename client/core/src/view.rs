//! The client's representation of a service view.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::policy::Policy;
use crate::rules::Rules;

/// A service's route, groups and instances at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    pub(crate) revision: u64,
    /// Sorted by name. Includes every group that has instances or weight, or is targeted by a rule.
    pub(crate) groups: Vec<Group>,
    pub(crate) policy: Policy,
    pub(crate) rules: Rules,
    /// The weighted groups, in the order that sticky buckets are assigned to them.
    pub(crate) bucket_order: Vec<Arc<str>>,
    /// The last revision at which an instance was removed because another process had registered
    /// its address.
    pub(crate) address_reuse_revision: u64,
    /// The group under canary analysis, if a rollout is running.
    pub(crate) canary: Option<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) name: Arc<str>,
    pub(crate) state: GroupState,
    /// The weight in basis points.
    pub(crate) weight: u32,
    /// Sorted by ID.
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
    /// An operator moved its traffic away.
    Withdrawn,
    /// Imported from another region.
    Remote,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) id: Arc<str>,
    /// `host:port`.
    pub(crate) address: Arc<str>,
    pub(crate) zone: Arc<str>,
    /// Capacity relative to the group's other instances. Always at least 1.
    pub(crate) capacity: u32,
    pub(crate) metadata: Arc<BTreeMap<String, String>>,
    pub(crate) status: InstanceStatus,
    /// The identity expected in the instance's certificate, or `None` if it serves plaintext.
    pub(crate) tls_identity: Option<Arc<str>>,
}

/// An instance's eligibility for traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstanceStatus {
    /// Not receiving traffic yet, although callers connect in advance.
    Starting,
    /// Receives traffic.
    Ready,
    /// Only used if its group is in panic mode or has no ready instance connected.
    Suspect,
    /// Receives no new requests.
    Draining,
    /// Missing from the latest view but still connected, and used like a suspect instance.
    ///
    /// The registry never sends this status. See [`crate::balance::retained_endpoints`].
    Retained,
}

impl View {
    /// Returns the instances in every group.
    pub(crate) fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.groups.iter().flat_map(|group| &group.instances)
    }

    /// Returns `true` if the group has instances and all of them are draining.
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
