//! Defines the inputs to the outcome hash.
//!
//! Replicas running different releases compare this hash, so changing its inputs requires a version
//! gate. Messages, warnings and rejection reasons aren't hashed, and can change freely.

use crate::model::command::Command;
use crate::model::event::Event;
use crate::model::instance::{DeclaredStatus, Instance, LeaseKey};
use crate::model::outcome::Outcome;
use crate::model::policy::{Balancing, FallbackPolicy, RoutePolicy};
use crate::model::rule::{Condition, ValueMatch};
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::state::outcome_hash::OutcomeHash;

impl Registry {
    /// Mixes an accepted command into the hash.
    ///
    /// Rejections aren't hashed, but a replica that wrongly rejects a command still ends up with a
    /// different hash.
    pub(super) fn hash_outcome(&mut self, command: &Command, outcome: &Outcome, events: &[Event]) {
        let mut hash = self.outcome_hash;
        hash.add("accepted", self.applied.index);

        if let Outcome::Rollout { rollout, .. } = outcome {
            hash.add("rollout", rollout.revision.0);
            hash.add("live", rollout.is_live().into());
            hash.add("step", rollout.position().map_or(u64::MAX, u64::from));
        }

        // Instances that are updated in place have no event of their own.
        match (command, outcome) {
            (Command::SetStatus(request), _) => self.add_leased(&mut hash, &request.lease),
            (Command::SyncInstances(request), _) => {
                let service = self.service(&request.service);
                for instance in request
                    .put
                    .iter()
                    .filter_map(|put| service?.instance(&put.id))
                {
                    add_instance(&mut hash, instance);
                }
            }
            (
                _,
                Outcome::Adjusted {
                    instance: Some(instance),
                    ..
                },
            ) => add_instance(&mut hash, instance),
            _ => {}
        }

        for event in events {
            match event {
                Event::ServiceChanged(name) => {
                    if let Some(service) = self.service(name) {
                        add_route(&mut hash, service);
                    }
                }
                Event::ServiceEnded(name, _) => hash.add(name.as_str(), 0),
                Event::GroupRetiring { group, .. } => hash.add(group.as_str(), 0),
                Event::LeaseGranted { key, leaving, .. } | Event::LeaseLeaving { key, leaving } => {
                    add_lease(&mut hash, if *leaving { "leaving" } else { "active" }, key);
                    self.add_leased(&mut hash, key);
                }
                Event::LeaseSuspected { key, .. } => add_lease(&mut hash, "suspect", key),
                Event::LeaseRevived { key } => add_lease(&mut hash, "revived", key),
                Event::LeaseEnded { key } => add_lease(&mut hash, "ended", key),
                Event::ClusterChanged(_) => {
                    hash.add("revoked", self.revoked().len() as u64);
                    for identity in self.revoked().keys() {
                        hash.add(identity.as_str(), 0);
                    }
                }
                // These events are purely informational.
                Event::InstancesChanged(_)
                | Event::RouteChanged(_)
                | Event::AddressReused { .. } => {}
            }
        }
        self.outcome_hash = hash;
    }

    fn add_leased(&self, hash: &mut OutcomeHash, key: &LeaseKey) {
        if let Some(instance) = self.leased_instance(key) {
            add_instance(hash, instance);
        }
    }
}

fn add_instance(hash: &mut OutcomeHash, instance: &Instance) {
    let status = match instance.declared_status {
        DeclaredStatus::Starting => "starting",
        DeclaredStatus::Ready => "ready",
        DeclaredStatus::Draining => "draining",
    };
    hash.add(instance.id().as_str(), instance.capacity().into());
    hash.add(status, instance.force_drained.into());
}

fn add_lease(hash: &mut OutcomeHash, state: &str, key: &LeaseKey) {
    hash.add(key.instance.as_str(), key.lease.0);
    hash.add(state, 0);
}

fn add_route(hash: &mut OutcomeHash, service: &Service) {
    hash.add(service.name().as_str(), service.route_revision().0);
    hash.add("instances", service.instances().len() as u64);

    let Some(route) = service.route() else {
        return;
    };
    for (group, weight) in route.weights.iter() {
        hash.add(group.as_str(), weight.into());
    }
    for rule in route.rules.iter() {
        hash.add(rule.group.as_str(), rule.fallback.into());
        add_condition(hash, &rule.condition);
    }
    add_policy(hash, &route.policy);
}

fn add_condition(hash: &mut OutcomeHash, condition: &Condition) {
    let (kind, name, value) = match condition {
        Condition::Header(name, value) => (0, name, Some(value)),
        Condition::Cookie(name, value) => (1, name, Some(value)),
        Condition::PathPrefix(prefix) => (2, prefix, None),
    };
    hash.add(name, kind);
    match value {
        Some(ValueMatch::Exact(text)) => hash.add(text, 0),
        Some(ValueMatch::Prefix(text)) => hash.add(text, 1),
        Some(ValueMatch::Present) | None => hash.add("", 2),
    }
}

fn add_policy(hash: &mut OutcomeHash, policy: &RoutePolicy) {
    let fallback = match policy.fallback {
        FallbackPolicy::None => 0,
        FallbackPolicy::Standby => 1,
        FallbackPolicy::Dark => 2,
    };
    let balancing = match policy.balancing {
        Balancing::LeastLoaded => 0,
        Balancing::RoundRobin => 1,
        Balancing::ConsistentHash => 2,
    };
    hash.add("fallback", fallback);
    hash.add("balancing", balancing);
    hash.add("prefer zone", policy.prefer_zone.into());
    hash.add("subset size", policy.subset_size.get().into());
    hash.add("slow start", policy.slow_start.as_millis());

    let outliers = &policy.outliers;
    hash.add("outliers disabled", outliers.disabled.into());
    hash.add("failures", outliers.consecutive_failures.get().into());
    hash.add("max ejected", outliers.max_ejected_percent.get().into());
    hash.add("base ejection", outliers.base_ejection.as_millis());
}
