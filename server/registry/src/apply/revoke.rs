//! Revokes and restores identities. Revoking an identity also removes its instances and pauses
//! its rollouts.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::cluster_changes::{ClusterChange, Subject};
use crate::model::command::{Change, Revoke, RevokeAction};
use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::{Instance, LeaseKey};
use crate::model::limits::REVOKED_MAX;
use crate::model::name::InstanceId;
use crate::model::notice::Verb;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::rollout::Rollout;
use crate::model::state::Registry;
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

/// How far a certificate may be backdated, and still count as issued after a restore.
const BACKDATING_MAX: Duration = Duration::from_secs(300);

impl Registry {
    pub(crate) fn revoke(&mut self, at: Position, request: &Revoke) -> Result<Output, Rejection> {
        let names = match request.identities.as_slice() {
            [identity] => identity.to_string(),
            identities @ [first, .., last] => {
                format!("{} identities, {first} to {last}", identities.len())
            }
            [] => "no identity".to_owned(),
        };
        let description = describe(request.action, &names);

        let subject = Subject {
            service: None,
            names: request.identities.iter().map(ToString::to_string).collect(),
            revokes: request.action == RevokeAction::Revoke,
        };

        self.change_cluster_once(&request.change, description, subject, |registry| {
            registry.set_revoked(at, request)
        })
    }

    fn set_revoked(&mut self, at: Position, request: &Revoke) -> Result<Output, Rejection> {
        let Revoke {
            identities,
            action,
            change,
        } = request;

        // Skip identities that are already in the requested state.
        let is_affected = |identity: &&Identity| {
            let is_revoked = self.revoked().contains_key(*identity);
            match action {
                RevokeAction::Revoke => !is_revoked,
                RevokeAction::Restore => is_revoked,
                RevokeAction::Undo => {
                    is_revoked || (change.force && self.restored().contains_key(*identity))
                }
            }
        };
        let identities: BTreeSet<&Identity> = identities.iter().filter(is_affected).collect();
        let changed = !identities.is_empty();

        let mut removed = Vec::new();
        let mut evicted = Vec::new();
        match action {
            RevokeAction::Revoke => {
                removed = self.leases_registered_by(&identities);
                self.check_revocation(&identities, &removed, change)?;
                evicted = self.revocations_to_evict(&identities)?;
            }
            RevokeAction::Restore => self.check_restored_limit(&identities)?,
            RevokeAction::Undo => {}
        }

        let mut events = Vec::with_capacity(identities.len());
        for identity in &evicted {
            let change = Change {
                force: false,
                ..change.clone()
            };
            events.push(self.update_identity(at, identity, RevokeAction::Undo, &change));
        }
        for identity in &identities {
            events.push(self.update_identity(at, identity, *action, change));
        }

        let mut rollouts = Vec::new();
        if *action == RevokeAction::Revoke {
            let is_revoked =
                |owner: &Identity| identities.iter().any(|identity| has_name(owner, identity));
            let is_affected = |rollout: &Rollout| is_revoked(&rollout.author.identity);
            rollouts = self.pause_revoked_rollouts(at, change, is_affected, &mut events);

            // A revoked identity needs no reminder to renew its certificate.
            let certificates = self.certificates().map(|(owner, _)| owner);
            let owners: Vec<Identity> = certificates
                .filter(|owner| is_revoked(owner))
                .cloned()
                .collect();
            for owner in owners {
                Arc::make_mut(&mut self.cluster).certificates.remove(&owner);
            }
        }

        for leases in removed.chunk_by(|a, b| a.service == b.service) {
            let ids: Vec<&InstanceId> = leases.iter().map(|key| &key.instance).collect();
            let kind = InstanceChangeKind::Revoked(change.author.identity.clone());
            events.extend(self.remove_instances(at, change.at, kind, &leases[0].service, &ids));
        }

        Ok(Output {
            outcome: Outcome::Revoked {
                changed,
                removed,
                rollouts,
            },
            events,
        })
    }

    fn update_identity(
        &mut self,
        at: Position,
        identity: &Identity,
        action: RevokeAction,
        change: &Change,
    ) -> Event {
        let record = self.record_cluster_change(at, describe(action, identity.as_str()), change);
        let cluster = Arc::make_mut(&mut self.cluster);
        let revocation = cluster.revoked.remove(identity);

        match (action, revocation) {
            (RevokeAction::Revoke, _) => {
                cluster
                    .revoked
                    .insert(identity.clone(), Arc::clone(&record));
            }
            (RevokeAction::Restore, Some(revocation)) => {
                let cutoff = cluster.restored.entry(identity.clone()).or_default();
                *cutoff = restore_cutoff(revocation.at, change.at).max(*cutoff);
            }
            (RevokeAction::Restore, None) => {}
            // Undoing a mistake must not let in a key that was stolen on an earlier occasion.
            (RevokeAction::Undo, _) => {
                if change.force {
                    cluster.restored.remove(identity);
                }
            }
        }
        Event::ClusterChanged(record)
    }

    fn check_restored_limit(&self, identities: &BTreeSet<&Identity>) -> Result<(), Rejection> {
        let added = identities
            .iter()
            .filter(|identity| !self.restored().contains_key(**identity));
        if self.restored().len() + added.count() <= REVOKED_MAX {
            return Ok(());
        }

        Err(Rejection::Full {
            description: "the number of restored identities".to_owned(),
            limit: REVOKED_MAX as u64,
            remedy: "undo revocations whose certificates have expired".to_owned(),
            verb: Some(Verb::RestoreIdentity),
        })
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
                remedy: "undo revocations whose certificates have expired".to_owned(),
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

fn describe(action: RevokeAction, identities: &str) -> String {
    match action {
        RevokeAction::Revoke => format!("revoke {identities}"),
        RevokeAction::Restore => format!("restore {identities} for new certificates"),
        RevokeAction::Undo => format!("restore {identities}"),
    }
}

/// Returns the earliest issue time that a restored identity's certificates may have.
///
/// The allowance for backdating never reaches back to the revocation, so it can't admit the
/// certificate that was revoked.
fn restore_cutoff(revoked_at: Timestamp, restored_at: Timestamp) -> Timestamp {
    let allowed = restored_at.saturating_sub(BACKDATING_MAX);
    // Certificates only record whole seconds.
    Timestamp::from_secs(
        allowed
            .as_secs()
            .max(revoked_at.as_secs().saturating_add(1)),
    )
}

/// Returns whether `name` is `identity` itself or one of its DNS names.
fn has_name(identity: &Identity, name: &Identity) -> bool {
    identity.names().any(|own_name| own_name == name.as_str())
}
