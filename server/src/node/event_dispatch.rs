//! Dispatches state machine events to views, leases, the audit log and the timeline.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use trimtab_registry::event::Event;
use trimtab_registry::instance::{LeaseKey, Status};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Revision;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::audit::Audit;
use crate::auth::open_connections::OpenConnections;
use crate::auth::tls_settings::TlsSettings;
use crate::callers::CallerStores;
use crate::instances::Instances;
use crate::monitor::timeline::Timeline;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::status::ConsensusStatus;
use crate::wall_clock;

/// Receives applied events in log order.
#[derive(Debug)]
pub(super) struct EventDispatcher {
    pub(super) audit: Audit,
    pub(super) callers: CallerStores,
    pub(super) instances: Arc<Instances>,
    pub(super) timeline: Arc<Timeline>,
    pub(super) tls: Option<Arc<TlsSettings>>,
    pub(super) connections: OpenConnections,
    /// When this replica started. Times in `callers.disruptions` are measured from this instant.
    pub(super) started: Instant,
    /// The revision as of the last event batch or snapshot, used to detect route changes.
    pub(super) published_revision: Revision,
}

impl EventDispatcher {
    /// Closes existing connections from revoked identities and rejects new ones.
    fn apply_revocations(&self, registry: &Registry) {
        let Some(tls) = &self.tls else { return };
        tls.set_revoked(registry);
        self.connections
            .close(|client| client.is_revoked(&tls.credentials));
    }

    /// Discards load reports for deleted groups and dormant services, and records drains, analyses
    /// and route changes.
    fn update_reports(&self, registry: &Registry, name: &ServiceName, previous_revision: Revision) {
        let service = registry.service(name);
        self.callers.reports.retain_groups(name, |called_group| {
            service.is_some_and(|service| match called_group {
                _ if service.is_dormant() => false,
                Some(group) => service.group(group).is_some(),
                None => true,
            })
        });
        self.callers.reports.update_analysis(name, service);

        let now = self.started.elapsed();
        let is_rerouted = |service: &Service| {
            service.history().len() > 1 && service.route_revision() > previous_revision
        };
        if service.is_some_and(is_rerouted) {
            self.callers.disruptions.record_route_change(now, name);
        }

        let is_served = service.is_none_or(all_active_groups_ready);
        self.callers.disruptions.set_served(now, name, is_served);
        match service {
            Some(service) => self.callers.reports.update_drains(now, service, is_served),
            None => self.callers.reports.forget_drains(name),
        }
    }

    /// Records a service's capacity when instances in its only active group become suspect.
    fn record_capacity_losses(&self, registry: &Registry, events: &[Event]) {
        let has_weight = |key: &LeaseKey| {
            let Some(service) = registry.service(&key.service) else {
                return false;
            };
            service
                .instance(&key.instance)
                .is_some_and(|instance| service.weight(instance.group()) > 0)
        };
        let suspected: BTreeSet<&ServiceName> = events
            .iter()
            .filter_map(|event| match event {
                Event::LeaseSuspected { key, .. } if has_weight(key) => Some(&key.service),
                _ => None,
            })
            .collect();

        for name in suspected {
            let Some(service) = registry.service(name) else {
                continue;
            };
            let Some(only_group) = service.route().and_then(|route| route.weights.only()) else {
                continue;
            };

            let capacity = service
                .instances()
                .filter(|instance| instance.group() == only_group)
                .filter(|instance| matches!(instance.status(), Status::Ready | Status::Suspect))
                .map(|instance| u64::from(instance.capacity()))
                .sum();
            self.callers
                .disruptions
                .record_capacity_loss(self.started.elapsed(), name, capacity);
        }
    }
}

/// Returns whether every active group has a ready instance.
fn all_active_groups_ready(service: &Service) -> bool {
    let Some(route) = service.route() else {
        return true;
    };

    // Make a single pass over the instances, since this runs on the Raft thread and a service can
    // have 100 groups and 20,000 instances.
    let mut unserved: BTreeSet<&GroupName> = route.weights.iter().map(|(group, _)| group).collect();
    for instance in service.instances() {
        let is_ready = instance.status() == Status::Ready;
        if is_ready && unserved.remove(instance.group()) && unserved.is_empty() {
            return true;
        }
    }
    false
}

impl ApplyListener for EventDispatcher {
    fn applied(&mut self, registry: &Registry, events: &[Event]) {
        let changes_cluster = |event: &Event| matches!(event, Event::ClusterChanged(_));
        if events.iter().any(changes_cluster) {
            self.callers.views.publish_namespaces(registry);
            self.apply_revocations(registry);
        }

        self.instances.lessor.lock().on_applied(events);
        self.instances.keepalives.on_applied(registry, events);

        // Publish each service only once, even if several commands changed it.
        let mut changed: Vec<&ServiceName> = events
            .iter()
            .filter_map(|event| match event {
                Event::ServiceChanged(service) | Event::ServiceEnded(service, _) => Some(service),
                _ => None,
            })
            .collect();
        changed.sort_unstable();
        changed.dedup();
        self.callers
            .views
            .publish(registry, changed.iter().copied());

        self.audit.log_applied(registry, events);
        self.instances.keepalives.on_published(registry, &changed);

        let previous_revision =
            std::mem::replace(&mut self.published_revision, registry.applied().revision());
        for service in changed {
            self.update_reports(registry, service, previous_revision);
        }

        self.record_capacity_losses(registry, events);
        self.timeline.on_applied(wall_clock::now(), events);
    }

    fn restored(&mut self, registry: &Registry) {
        self.apply_revocations(registry);
        self.audit.log_restored(registry);
        self.instances.lessor.lock().on_restored(registry);
        self.instances.keepalives.on_restored(registry);
        self.callers.views.replace(registry);
        self.callers.reports.restore_analyses(registry);
        self.published_revision = registry.applied().revision();

        let now = self.started.elapsed();
        for service in registry.services() {
            self.callers
                .reports
                .update_drains(now, service, all_active_groups_ready(service));
        }
    }

    fn role_changed(&mut self, status: &ConsensusStatus) {
        self.instances.lessor.on_role_changed(status);
        self.instances.keepalives.on_role_changed();
        self.instances
            .sources
            .on_role_changed(Instant::now(), status);
    }
}
