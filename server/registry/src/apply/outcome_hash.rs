//! Defines the inputs to the outcome hash.
//!
//! Replicas running different releases compare this hash, so changing its inputs requires a version
//! gate. Messages, warnings and rejection reasons aren't hashed, and can change freely.

use crate::model::event::Event;
use crate::model::instance::LeaseKey;
use crate::model::outcome::Outcome;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::state::outcome_hash::OutcomeHash;

impl Registry {
    /// Mixes an accepted command into the hash.
    ///
    /// Rejections aren't hashed, but a replica that wrongly rejects a command still ends up with a
    /// different hash.
    pub(super) fn hash_outcome(&mut self, outcome: &Outcome, events: &[Event]) {
        let mut hash = self.outcome_hash;
        hash.add("accepted", self.applied.index);

        if let Outcome::Rollout { rollout, .. } = outcome {
            hash.add("rollout", rollout.revision.0);
            hash.add("live", rollout.is_live().into());
            hash.add("step", rollout.position().map_or(u64::MAX, u64::from));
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
                }
                Event::LeaseSuspected { key, .. } => add_lease(&mut hash, "suspect", key),
                Event::LeaseRevived { key } => add_lease(&mut hash, "revived", key),
                Event::LeaseEnded { key } => add_lease(&mut hash, "ended", key),
                Event::ClusterChanged(_) => hash.add("revoked", self.revoked().len() as u64),
                // These events are purely informational.
                Event::InstancesChanged(_)
                | Event::RouteChanged(_)
                | Event::AddressReused { .. } => {}
            }
        }
        self.outcome_hash = hash;
    }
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
    }
}
