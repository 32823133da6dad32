//! Decides when a service is dormant, meaning that it has probably been deleted.
//!
//! The registry can't tell a deleted service from one that's down, except that nobody calls it.
//! Every replica keeps these timers, so that they survive a change of leader.

use std::collections::{HashMap, HashSet};

use trimtab_proto::HIDDEN_AFTER;
use trimtab_registry::command::SetDormant;
use trimtab_registry::name::ServiceName;
use trimtab_registry::revision::Revision;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

/// Times the services that have no instances.
#[derive(Debug, Default)]
pub struct Dormancy {
    idle: HashMap<ServiceName, Idle>,
    due: Vec<SetDormant>,
}

#[derive(Debug)]
struct Idle {
    since: Timestamp,
    /// The service's revision, which changes if an instance comes and goes between two updates.
    revision: Revision,
}

impl Dormancy {
    /// Updates the timers. `requested` lists the services with requests since the last update.
    pub fn update(&mut self, now: Timestamp, registry: &Registry, requested: &HashSet<&str>) {
        let previous = std::mem::take(&mut self.idle);
        self.due.clear();

        for service in registry
            .services()
            .filter(|service| service.instances().len() == 0)
        {
            let (name, revision) = (service.name(), service.revision());
            let is_requested = requested.contains(name.as_str());

            let is_dormant = if service.is_dormant() {
                !is_requested
            } else {
                let idle = previous
                    .get(name)
                    .filter(|idle| idle.revision == revision && !is_requested);
                let since = idle.map_or(now, |idle| idle.since.min(now));
                self.idle.insert(name.clone(), Idle { since, revision });
                now.saturating_duration_since(since) >= HIDDEN_AFTER
            };

            if is_dormant != service.is_dormant() {
                self.due.push(SetDormant {
                    service: name.clone(),
                    is_dormant,
                    from: revision,
                    at: now,
                });
            }
        }
    }

    /// Takes the commands that the last update called for.
    pub fn take_due(&mut self) -> Vec<SetDormant> {
        std::mem::take(&mut self.due)
    }
}
