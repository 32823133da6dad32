//! Describes all services at one time, and selects pages of them.

use std::cmp::{Ordering, Reverse};
use std::collections::HashSet;
use std::fmt::Write;

use serde::Deserialize;
use tokio::time::Instant;
use tonic::Status;
use trimtab_proto::HIDDEN_AFTER;
use trimtab_proto::screens::v1alpha1::Overview;
use trimtab_proto::urgency::sort_by_urgency;
use trimtab_proto::v1::{
    Alarm, DescribeAllRequest, DescribeResponse, Rollout, RouteChange, ServiceHealth, ServiceTotals,
};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::convert;
use crate::monitor::Monitor;
use crate::wall_clock;

const ROLLOUTS_MAX: usize = 100;

/// The most changes in an overview, and their highest age.
const CHANGES_MAX: usize = 20;
const CHANGE_AGE_MS_MAX: u64 = 3_600_000;

/// The descriptions of all services.
#[derive(Debug)]
pub(crate) struct RegistryStatus {
    pub(super) began: Instant,
    /// The wall clock at `began`.
    pub(crate) at_ms: u64,
    /// The most urgent first, then by name.
    pub(crate) services: Vec<DescribeResponse>,
    /// Alarms about the registry.
    pub(crate) alarms: Vec<Alarm>,
    possibly_stale: bool,
    rollouts: Vec<Rollout>,
    /// Searches read this, because the descriptions have no instances.
    registry: Registry,
}

/// Selects a page of services.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct Selection {
    /// A part of the name of a service. From 2 characters on, also of a group, an instance, an
    /// address or metadata.
    pub(crate) search: String,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
    /// Includes the services that had no instance for a day.
    pub(crate) all: bool,
    /// `None`: the most urgent first, then by name. Unhealthy services are always first.
    pub(crate) sort: Option<Column>,
    pub(crate) descending: bool,
}

/// What services can be sorted by.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Column {
    Service,
    Ready,
    Callers,
    Calls,
    /// The share of failed calls.
    Failed,
}

impl Column {
    fn compare(self, a: &DescribeResponse, b: &DescribeResponse) -> Ordering {
        let [of_a, of_b] = [a, b].map(|service| service.totals.unwrap_or_default());
        let failed = |totals: ServiceTotals| totals.errors as f64 / totals.calls.max(1) as f64;
        match self {
            Self::Service => a.service.cmp(&b.service),
            Self::Ready => of_a.ready.cmp(&of_b.ready),
            Self::Callers => a.callers.cmp(&b.callers),
            Self::Calls => of_a.calls.cmp(&of_b.calls),
            Self::Failed => failed(of_a).total_cmp(&failed(of_b)),
        }
    }
}

pub(super) fn is_unhealthy(service: &DescribeResponse) -> bool {
    matches!(
        service.health(),
        ServiceHealth::Down | ServiceHealth::Degraded
    )
}

impl Monitor {
    /// Describes all services now.
    pub(super) async fn gather_status(&self) -> Result<RegistryStatus, Status> {
        let began = Instant::now();
        let at_ms = wall_clock::now_ms();

        let mut all = self.describe_all(DescribeAllRequest::default()).await?;
        while all.more
            && let Some(last) = all.services.last()
        {
            let after = last.service.clone();
            let page = self
                .describe_all(DescribeAllRequest { after, limit: 0 })
                .await?;
            all.services.extend(page.services);
            all.possibly_stale |= page.possibly_stale;
            all.more = page.more;
        }
        sort_by_urgency(&mut all.services);

        // A service has no ended rollout after its route has changed again.
        let current: HashSet<u64> = all
            .services
            .iter()
            .flat_map(|service| &service.rollout)
            .map(|rollout| rollout.id)
            .collect();
        let mut rollouts = self.recent_rollouts(ROLLOUTS_MAX).await;
        rollouts.retain(|rollout| current.contains(&rollout.id));

        Ok(RegistryStatus {
            registry: self.cluster.raft.registry(),
            began,
            at_ms,
            services: all.services,
            alarms: all.alarms,
            possibly_stale: all.possibly_stale,
            rollouts,
        })
    }
}

impl RegistryStatus {
    /// The alarms of all services, and those of the registry.
    pub(super) fn all_alarms(&self) -> impl Iterator<Item = &Alarm> + Clone {
        let of_services = self.services.iter().flat_map(|service| &service.alarms);
        of_services.chain(&self.alarms)
    }

    fn recent_changes(&self) -> Vec<RouteChange> {
        let mut changes: Vec<_> = self
            .registry
            .services()
            .filter_map(Service::last_change_of_weights)
            .filter(|change| self.at_ms.saturating_sub(change.at_ms) <= CHANGE_AGE_MS_MAX)
            .collect();
        changes.sort_by_key(|change| Reverse(change.revision));

        changes
            .into_iter()
            .take(CHANGES_MAX)
            .map(|change| convert::change(change))
            .collect()
    }

    fn has_instance_with(&self, service: &DescribeResponse, search: &str) -> bool {
        if search.len() < 2 {
            return false;
        }
        let name = service.service.parse().ok();
        let Some(found) = name.and_then(|name| self.registry.service(&name)) else {
            return false;
        };

        let mut text = String::new();
        for instance in found.instances() {
            text.clear();
            // Writing to a string cannot fail.
            let _ = write!(
                text,
                "{} {} {}",
                instance.id(),
                instance.group(),
                instance.address()
            );
            for (key, value) in instance.metadata().iter() {
                text.extend([" ", key, "=", value]);
            }
            text.make_ascii_lowercase();
            if text.contains(search) {
                return true;
            }
        }
        false
    }

    pub(crate) fn page(&self, selection: &Selection) -> Overview {
        let is_shown =
            |service: &&DescribeResponse| selection.all || service.gone_for() < Some(HIDDEN_AFTER);
        let shown = self.services.iter().filter(is_shown);
        let unhealthy = shown.clone().filter(|service| is_unhealthy(service));

        let search = selection.search.to_ascii_lowercase();
        let mut found: Vec<_> = shown
            .clone()
            .filter(|service| {
                service.service.contains(&search) || self.has_instance_with(service, &search)
            })
            .collect();
        if let Some(column) = selection.sort {
            // The unhealthy services keep their order, in which causes come before their symptoms.
            found.sort_by(|a, b| match (is_unhealthy(a), is_unhealthy(b)) {
                (false, false) if selection.descending => column.compare(b, a),
                (false, false) => column.compare(a, b),
                (of_a, of_b) => of_b.cmp(&of_a),
            });
        }

        let total = shown.count();
        let matching = found.len();
        let page = found
            .into_iter()
            .skip(selection.offset)
            .take(selection.limit);
        Overview {
            services: page.cloned().collect(),
            more: matching.saturating_sub(selection.offset) > selection.limit,
            possibly_stale: self.possibly_stale,
            alarms: self.alarms.clone(),
            hidden: (self.services.len() - total) as u32,
            total: total as u32,
            matching: matching as u32,
            unhealthy: unhealthy.count() as u32,
            rollouts: self.rollouts.clone(),
            changes: self.recent_changes(),
            at: Some(convert::timestamp(self.at_ms)),
        }
    }
}
