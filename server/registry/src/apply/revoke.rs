//! Revokes and restores identities. Revoking an identity also removes its instances.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::cluster_changes::{ClusterChange, Subject};
use crate::model::command::{Change, Revoke};
use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::{Instance, LeaseKey};
use crate::model::limits::REVOKED_MAX;
use crate::model::name::InstanceId;
use crate::model::notice::Verb;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::state::Registry;
use crate::model::text::Identity;

impl Registry {
    pub(crate) fn revoke(&mut self, at: Position, request: &Revoke) -> Result<Output, Rejection> {
        let verb = if request.restore { "restore" } else { "revoke" };
        let description = match request.identities.as_slice() {
            [identity] => format!("{verb} {identity}"),
            identities @ [first, .., last] => {
                format!("{verb} {} identities, {first} to {last}", identities.len())
            }
            [] => format!("{verb} no identity"),
        };

        let subject = Subject {
            service: None,
            names: request.identities.iter().map(ToString::to_string).collect(),
            revokes: !request.restore,
        };

        self.change_cluster_once(&request.change, description, subject, |registry| {
            registry.set_revoked(at, request)
        })
    }

    fn set_revoked(&mut self, at: Position, request: &Revoke) -> Result<Output, Rejection> {
        let Revoke {
            identities,
            restore,
            change,
        } = request;

        // Skip identities that are already in the requested state.
        let is_affected =
            |identity: &&Identity| self.cluster.revoked.contains_key(*identity) == *restore;
        let identities: BTreeSet<&Identity> = identities.iter().filter(is_affected).collect();
        let changed = !identities.is_empty();

        let mut removed = Vec::new();
        let mut evicted = Vec::new();
        if !*restore {
            removed = self.leases_registered_by(&identities);
            self.check_revocation(&identities, &removed, change)?;
            evicted = self.revocations_to_evict(&identities)?;
        }

        let mut events = Vec::with_capacity(identities.len());
        for identity in &evicted {
            events.push(self.restore_identity(at, identity, change));
        }
        for identity in identities {
            let event = if *restore {
                self.restore_identity(at, identity, change)
            } else {
                self.revoke_identity(at, identity, change)
            };
            events.push(event);
        }

        for leases in removed.chunk_by(|a, b| a.service == b.service) {
            let ids: Vec<&InstanceId> = leases.iter().map(|key| &key.instance).collect();
            let kind = InstanceChangeKind::Revoked(change.author.identity.clone());
            events.extend(self.remove_instances(at, change.at, kind, &leases[0].service, &ids));
        }

        Ok(Output {
            outcome: Outcome::Revoked { changed, removed },
            events,
        })
    }

    fn revoke_identity(&mut self, at: Position, identity: &Identity, change: &Change) -> Event {
        let record = self.record_cluster_change(at, format!("revoke {identity}"), change);
        let revoked = &mut Arc::make_mut(&mut self.cluster).revoked;
        revoked.insert(identity.clone(), Arc::clone(&record));
        Event::ClusterChanged(record)
    }

    fn restore_identity(&mut self, at: Position, identity: &Identity, change: &Change) -> Event {
        let record = self.record_cluster_change(at, format!("restore {identity}"), change);
        Arc::make_mut(&mut self.cluster).revoked.remove(identity);
        Event::ClusterChanged(record)
    }

    /// Rejects revoking the author's own identity or, unless forced, removing a service's last
    /// ready instances.
    fn check_revocation(
        &self,
        identities: &BTreeSet<&Identity>,
        removed: &[LeaseKey],
        change: &Change,
    ) -> Result<(), Rejection> {
        for &identity in identities {
            if has_name(&change.author.identity, identity) {
                return Err(Rejection::OwnIdentity(identity.clone()));
            }
        }

        if !change.force {
            for leases in removed.chunk_by(|a, b| a.service == b.service) {
                let ids: BTreeSet<&InstanceId> = leases.iter().map(|key| &key.instance).collect();
                if let Some(service) = self.service(&leases[0].service) {
                    let description = "the instances registered by this identity";
                    service
                        .check_ready_without(description, |instance| ids.contains(instance.id()))?;
                }
            }
        }
        Ok(())
    }

    /// Returns the entries to evict so that `identities` fit in the revocation list.
    ///
    /// Only entries created by a revoked (or about to be revoked) author are evicted, newest first.
    /// This keeps an attacker with a stolen operator certificate from blocking their own revocation
    /// by filling the list.
    fn revocations_to_evict(
        &self,
        identities: &BTreeSet<&Identity>,
    ) -> Result<Vec<Identity>, Rejection> {
        let revoked = &self.cluster.revoked;
        let excess = (revoked.len() + identities.len()).saturating_sub(REVOKED_MAX);
        if excess == 0 {
            return Ok(Vec::new());
        }

        let has_revoked_author = |(_, change): &(&Identity, &Arc<ClusterChange>)| {
            let author = &change.author.identity;
            self.check_identity(author).is_err()
                || identities.iter().any(|identity| has_name(author, identity))
        };
        let mut evicted: Vec<_> = revoked.iter().filter(has_revoked_author).collect();
        evicted.sort_by_key(|(_, change)| Reverse(change.revision));
        evicted.truncate(excess);
        if evicted.len() < excess {
            return Err(Rejection::Full {
                description: "the number of revoked identities".to_owned(),
                limit: REVOKED_MAX as u64,
                remedy: "restore identities whose certificates have expired".to_owned(),
                verb: Some(Verb::RestoreIdentity),
            });
        }

        Ok(evicted
            .into_iter()
            .map(|(identity, _)| identity.clone())
            .collect())
    }

    /// Returns the leases registered by these identities, sorted by service.
    fn leases_registered_by(&self, identities: &BTreeSet<&Identity>) -> Vec<LeaseKey> {
        let is_owned = |instance: &&Arc<Instance>| {
            let owner = instance.registered_by();
            identities.iter().any(|identity| has_name(owner, identity))
        };

        self.services()
            .flat_map(|service| {
                service
                    .instances()
                    .filter(is_owned)
                    .map(|instance| instance.lease_key(service.name()))
            })
            .collect()
    }
}

/// Returns whether `name` is `identity` itself or one of its DNS names.
fn has_name(identity: &Identity, name: &Identity) -> bool {
    identity.names().any(|own_name| own_name == name.as_str())
}
