//! Changes that belong to no service, and the revoked identities.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::command::{Change, Revoke};
use crate::event::{Event, InstanceChangeKind};
use crate::instance::{Instance, LeaseKey};
use crate::limits::{HISTORY_MAX, REVOKED_MAX};
use crate::name::InstanceId;
use crate::outcome::Outcome;
use crate::rejection::Rejection;
use crate::revision::{Position, Revision};
use crate::state::{Done, Registry};
use crate::text::{Author, Identity, Reason};

/// A change of the replicas or of revoked identities, or the end of services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterChange {
    /// The revision at which the change took effect.
    pub revision: Revision,
    /// The time of the request, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The change, for example "remove replica 2".
    pub what: String,
    /// The client that requested the change.
    pub author: Author,
    /// The reason for the change.
    pub reason: Reason,
}

/// The part of the registry that belongs to no service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterState {
    /// The last [`HISTORY_MAX`] changes, newest last.
    pub(crate) changes: VecDeque<Arc<ClusterChange>>,
    /// The revoked identities, each with the change that revoked it.
    pub(crate) revoked: BTreeMap<Identity, Arc<ClusterChange>>,
}

impl Registry {
    /// The last changes that belong to no service, newest first.
    pub fn cluster_changes(&self) -> impl Iterator<Item = &Arc<ClusterChange>> {
        self.cluster.changes.iter().rev()
    }

    /// The revoked identities, each with the change that revoked it.
    pub fn revoked(&self) -> &BTreeMap<Identity, Arc<ClusterChange>> {
        &self.cluster.revoked
    }

    /// Refuses a change by a revoked identity. The connections of such a client end only when a
    /// replica has applied the revocation. A replica that starts or was paused applies it late.
    ///
    /// # Errors
    /// The identity is revoked.
    pub fn check_identity(&self, identity: &Identity) -> Result<(), Rejection> {
        let is_revoked = |name: Cow<'_, str>| self.revoked().contains_key(&*name);
        if identity.names().any(is_revoked) {
            Err(Rejection::Revoked(identity.clone()))
        } else {
            Ok(())
        }
    }

    /// Adds an applied change to the history of the cluster.
    pub fn record(&mut self, change: ClusterChange) -> Arc<ClusterChange> {
        let change = Arc::new(change);
        let changes = &mut Arc::make_mut(&mut self.cluster).changes;
        if changes.len() >= HISTORY_MAX {
            changes.pop_front();
        }
        changes.push_back(Arc::clone(&change));
        change
    }

    pub(crate) fn record_at(
        &mut self,
        at: Position,
        what: String,
        change: &Change,
    ) -> Arc<ClusterChange> {
        self.record(ClusterChange {
            revision: at.revision(),
            at_ms: change.at_ms,
            what,
            author: change.author.clone(),
            reason: change.reason.clone(),
        })
    }

    pub(crate) fn revoke(&mut self, at: Position, asked: &Revoke) -> Result<Done, Rejection> {
        let Revoke {
            identities,
            restore,
            change,
        } = asked;
        let changes =
            |identity: &&Identity| self.cluster.revoked.contains_key(*identity) == *restore;
        let identities: BTreeSet<&Identity> = identities.iter().filter(changes).collect();
        let (replaced, removed) = if *restore {
            (Vec::new(), Vec::new())
        } else {
            let removed = self.registered_by(&identities);
            (
                self.check_revocation(&identities, &removed, change)?,
                removed,
            )
        };
        let mut events = Vec::with_capacity(identities.len());
        let restored = replaced.iter().map(|identity| (identity, true));
        for (identity, restore) in
            restored.chain(identities.iter().map(|identity| (*identity, *restore)))
        {
            let verb = if restore { "restore" } else { "revoke" };
            let record = self.record_at(at, format!("{verb} {identity}"), change);
            events.push(Event::ClusterChanged(Arc::clone(&record)));
            let revoked = &mut Arc::make_mut(&mut self.cluster).revoked;
            if restore {
                revoked.remove(identity)
            } else {
                revoked.insert(identity.clone(), record)
            };
        }
        let changed = !identities.is_empty();
        for of_service in removed.chunk_by(|a, b| a.service == b.service) {
            let ids: Vec<&InstanceId> = of_service.iter().map(|key| &key.instance).collect();
            let kind = InstanceChangeKind::Revoked(change.author.identity.clone());
            events.extend(self.remove(at, change.at_ms, kind, &of_service[0].service, &ids));
        }
        Ok(Done {
            outcome: Outcome::Revoked { changed, removed },
            events,
        })
    }

    /// Checks identities that are not revoked yet. If the list is full, returns the entries to
    /// replace: the newest ones by operators that are revoked. Otherwise a thief could fill the
    /// list, and could not be revoked.
    fn check_revocation(
        &self,
        identities: &BTreeSet<&Identity>,
        removed: &[LeaseKey],
        change: &Change,
    ) -> Result<Vec<Identity>, Rejection> {
        let own = |identity: &&&Identity| has_name(&change.author.identity, identity);
        if let Some(own) = identities.iter().find(own) {
            return Err(Rejection::OwnIdentity(Identity::clone(own)));
        }
        let of_services = removed.chunk_by(|a, b| a.service == b.service);
        for leases in of_services.filter(|_| !change.force) {
            let ids: BTreeSet<&InstanceId> = leases.iter().map(|key| &key.instance).collect();
            if let Some(service) = self.service(&leases[0].service) {
                let what = "the instances of this identity";
                service.check_ready_without(what, |instance| ids.contains(instance.id()))?;
            }
        }
        let revoked = &self.cluster.revoked;
        let excess = (revoked.len() + identities.len()).saturating_sub(REVOKED_MAX);
        if excess == 0 {
            return Ok(Vec::new());
        }
        let is_by_revoked = |(_, change): &(&Identity, &Arc<ClusterChange>)| {
            let author = &change.author.identity;
            self.check_identity(author).is_err()
                || identities.iter().any(|identity| has_name(author, identity))
        };
        let mut replaced: Vec<_> = revoked.iter().filter(is_by_revoked).collect();
        replaced.sort_by_key(|(_, change)| Reverse(change.revision));
        replaced.truncate(excess);
        if replaced.len() < excess {
            return Err(Rejection::Full {
                what: "the number of revoked identities".to_owned(),
                bound: REVOKED_MAX as u64,
                remedy:
                    "restore those whose certificates have expired, with `trimtab auth restore`"
                        .to_owned(),
            });
        }
        Ok(replaced
            .into_iter()
            .map(|(identity, _)| identity.clone())
            .collect())
    }

    /// The instances that these identities registered, ordered by service.
    fn registered_by(&self, identities: &BTreeSet<&Identity>) -> Vec<LeaseKey> {
        let is_theirs = |instance: &&Arc<Instance>| {
            let owner = instance.registered_by();
            identities.iter().any(|identity| has_name(owner, identity))
        };
        let services = self.services();
        let found = services.flat_map(|service| {
            let instances = service.instances().filter(is_theirs);
            instances.map(|instance| instance.lease_key(service.name()))
        });
        found.collect()
    }
}

/// Whether `name` is this identity, or one of its DNS names.
fn has_name(identity: &Identity, name: &Identity) -> bool {
    identity.names().any(|own_name| own_name == name.as_str())
}
