//! The addresses and weights from which a service's DNS responses are built.

use std::collections::BTreeMap;
use std::net::IpAddr;

use rand::Rng;
use rand::seq::IndexedRandom;
use trimtab_registry::name::GroupName;
use trimtab_registry::view::ServiceView;

use crate::adapters::dns::srv::{self, Candidate, Recipient, Selection};
use crate::callers::views::fallback::{Coverage, CoveredGroup};

/// Maximum number of addresses per response. Eight A or AAAA records always fit in a UDP response.
pub const ADDRESSES_MAX: usize = 8;

/// A service's DNS records at one revision.
#[derive(Debug)]
pub struct ServiceRecords {
    /// The revision of the view that the records were built from.
    pub revision: u64,
    groups: Vec<Group>,
}

#[derive(Debug)]
struct Group {
    name: GroupName,
    weight: u64,
    v4: Vec<Host>,
    v6: Vec<Host>,
    /// The instances that may appear in SRV responses.
    candidates: Vec<Candidate>,
}

/// A unique address within a group.
#[derive(Debug)]
struct Host {
    address: IpAddr,
    /// The total capacity of the instances that share the address.
    capacity: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Family {
    /// A records.
    V4,
    /// AAAA records.
    V6,
}

impl ServiceRecords {
    /// Builds the records for a view.
    pub fn from_view(view: &ServiceView) -> ServiceRecords {
        let coverage = Coverage::new(view);
        ServiceRecords {
            revision: view.revision.0,
            groups: coverage.groups.iter().map(Group::new).collect(),
        }
    }

    /// Returns whether the service has this group, ignoring case.
    pub fn has_group(&self, name: &GroupName) -> bool {
        self.groups
            .iter()
            .any(|group| group.name.eq_ignore_case(name))
    }

    /// Returns whether any group name is a subdomain of `name`, as `v1.2` is of `2`. Ignores case.
    pub fn has_subdomain(&self, name: &GroupName) -> bool {
        let suffix = format!(".{name}").to_ascii_lowercase();
        let has_suffix =
            |group: &Group| group.name.as_str().to_ascii_lowercase().ends_with(&suffix);
        self.groups.iter().any(has_suffix)
    }

    /// Returns a random sample of one group's addresses.
    ///
    /// The group is `group_filter` if given, or else a weighted random choice. Most callers only
    /// use the first address, so that one is chosen in proportion to capacity.
    pub fn addresses(
        &self,
        group_filter: Option<&GroupName>,
        family: Family,
        rng: &mut impl Rng,
    ) -> Vec<IpAddr> {
        let weight = |group: &Group| match group.hosts(family) {
            [] => 0,
            _ => group.weight_for(group_filter),
        };
        // `choose_weighted` fails if every weight is 0, which means there are no matching
        // addresses.
        let Ok(group) = self.groups.choose_weighted(rng, weight) else {
            return Vec::new();
        };

        let hosts = group.hosts(family);
        let first = hosts
            .choose_weighted(rng, |host| host.capacity)
            .map(|host| host.address)
            .ok();
        let others = hosts
            .sample(rng, ADDRESSES_MAX)
            .map(|host| host.address)
            .filter(|address| Some(*address) != first);
        first
            .into_iter()
            .chain(others)
            .take(ADDRESSES_MAX)
            .collect()
    }

    /// Selects SRV records from `group_filter` if given, or else from all groups that have weight.
    pub fn targets(&self, group_filter: Option<&GroupName>, recipient: Recipient) -> Selection {
        let groups = self
            .groups
            .iter()
            .map(|group| (group.weight_for(group_filter), group.candidates.as_slice()));
        srv::select(groups, recipient)
    }
}

impl Group {
    fn new(covered: &CoveredGroup<'_>) -> Group {
        let candidates: Vec<_> = covered
            .members
            .iter()
            .filter_map(|member| Candidate::from_instance(member))
            .collect();

        let mut v4: BTreeMap<IpAddr, u64> = BTreeMap::new();
        let mut v6: BTreeMap<IpAddr, u64> = BTreeMap::new();
        for candidate in &candidates {
            if let Some(address) = candidate.target.address {
                let family = if address.is_ipv4() { &mut v4 } else { &mut v6 };
                *family.entry(address).or_default() += candidate.capacity;
            }
        }

        let to_host = |(address, capacity)| Host { address, capacity };
        Group {
            name: covered.name.clone(),
            weight: u64::from(covered.weight),
            v4: v4.into_iter().map(to_host).collect(),
            v6: v6.into_iter().map(to_host).collect(),
            candidates,
        }
    }

    fn hosts(&self, family: Family) -> &[Host] {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    /// Returns the group's weight for a query. Queries for a specific group ignore the route's
    /// weights.
    fn weight_for(&self, group_filter: Option<&GroupName>) -> u64 {
        match group_filter {
            Some(group) => u64::from(self.name.eq_ignore_case(group)),
            None => self.weight,
        }
    }
}

#[cfg(test)]
mod tests;
