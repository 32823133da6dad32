//! Applies the leader's decisions to mark leases SUSPECT, revive them or expire them. A lease is
//! skipped if it has changed since the decision.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::command::{ExpireLeases, LEASES_PER_EXPIRY_MAX};
use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::LeaseKey;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::outcome::{ExpiryResult, Outcome, Output};
use crate::model::rejection::Rejection;
use crate::model::revision::{Position, Revision};
use crate::model::rollout::Exit;
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;
use crate::model::validation_error::Invalid;

impl Registry {
    pub(crate) fn expire_leases(
        &mut self,
        at: Position,
        request: &ExpireLeases,
    ) -> Result<Output, Rejection> {
        let count = request.len();
        if count > LEASES_PER_EXPIRY_MAX {
            let value = format_args!("{count} leases");
            let rule = format!("must list at most {LEASES_PER_EXPIRY_MAX} leases");
            return Err(Invalid::new("leases", value, rule).into());
        }

        let mut result = ExpiryResult::default();
        let mut events = Vec::new();
        // Ignore decisions from an earlier term, because the deposed leader may have missed
        // keepalives.
        if request.term == at.term {
            result.suspected = self.suspect(at, request, &mut events);
            result.revived = self.revive(at, request, &mut events);
            result.expired = self.expire(at, request, &mut events);
        }
        result.stale = count as u32 - result.suspected - result.revived - result.expired;

        let outcome = Outcome::LeasesExpired(result);
        Ok(Output {
            outcome,
            events: dedup_service_events(events),
        })
    }

    /// Marks instances SUSPECT and returns how many were marked.
    ///
    /// Any that have been displaced from their address are removed immediately.
    fn suspect(&mut self, at: Position, request: &ExpireLeases, events: &mut Vec<Event>) -> u32 {
        let since = at.revision();
        let mut suspected = 0;
        let mut displaced_leases = Vec::new();
        for key in &request.suspect {
            let is_trusted = self
                .leased_instance(key)
                .is_some_and(|instance| instance.suspect_since().is_none());
            if !is_trusted {
                continue;
            }

            let exit = Exit {
                at: request.at,
                code: None,
            };
            self.record_restart(&key.service, &key.instance, exit);

            self.set_suspect_since(at, request.at, key, Some(since), events);
            if self.has_lost_address(key) {
                displaced_leases.push(key.clone());
            }
            let key = key.clone();
            events.push(Event::LeaseSuspected { key, since });
            suspected += 1;
        }

        events.extend(self.remove_displaced(at, request.at, &displaced_leases));
        suspected
    }

    /// Revives SUSPECT instances whose keepalives have resumed, and returns the count.
    fn revive(&mut self, at: Position, request: &ExpireLeases, events: &mut Vec<Event>) -> u32 {
        let mut revived = 0;
        for key in &request.revive {
            let is_suspect = self
                .leased_instance(key)
                .is_some_and(|instance| instance.suspect_since().is_some());
            if is_suspect {
                self.set_suspect_since(at, request.at, key, None, events);
                self.retract_restart(&key.service, &key.instance);
                events.push(Event::LeaseRevived { key: key.clone() });
                revived += 1;
            }
        }
        revived
    }

    /// Removes instances that have stayed SUSPECT since the leader's decision, and returns the
    /// count.
    fn expire(&mut self, at: Position, request: &ExpireLeases, events: &mut Vec<Event>) -> u32 {
        let mut by_service: BTreeMap<&ServiceName, Vec<&InstanceId>> = BTreeMap::new();
        for expiry in &request.expire {
            let since = self
                .leased_instance(&expiry.key)
                .and_then(|instance| instance.suspect_since());
            if since == Some(expiry.suspect_since) {
                let instances = by_service.entry(&expiry.key.service).or_default();
                instances.push(&expiry.key.instance);
            }
        }

        let mut expired = 0;
        for (service, mut instances) in by_service {
            instances.sort_unstable();
            instances.dedup();
            expired += instances.len() as u32;
            let kind = InstanceChangeKind::Expired;
            events.extend(self.remove_instances(at, request.at, kind, service, &instances));
        }
        expired
    }

    /// Marks an instance SUSPECT as of `since`, or clears that status if `since` is `None`.
    fn set_suspect_since(
        &mut self,
        at: Position,
        time: Timestamp,
        key: &LeaseKey,
        since: Option<Revision>,
        events: &mut Vec<Event>,
    ) {
        let Some(service) = self.service_mut(&key.service) else {
            return;
        };

        events.extend(service.edit_instance(&key.instance, |instance| {
            instance.suspect_since = since.unwrap_or_default();
            instance.record_status(time, None);
        }));
        service.revision = at.revision();
        events.extend(service.change_event());
    }
}

/// Deduplicates [`Event::ServiceChanged`], so that a command publishes one view per service.
pub(crate) fn dedup_service_events(events: Vec<Event>) -> Vec<Event> {
    let mut changed_services = BTreeSet::new();
    let mut unique_events = Vec::with_capacity(events.len());
    for event in events {
        match event {
            Event::ServiceChanged(service) => {
                changed_services.insert(service);
            }
            other => unique_events.push(other),
        }
    }

    unique_events.extend(changed_services.into_iter().map(Event::ServiceChanged));
    unique_events
}
