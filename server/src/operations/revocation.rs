//! Revokes, restores and lists revoked identities.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Status;
use trimtab_proto::internal::v1::ListOwnClientsRequest;
use trimtab_proto::v1::{
    ConnectedClient, GroupRef, ListClientsRequest, ListRevokedResponse, Revocation, RevokeRequest,
    RevokeResponse,
};
use trimtab_registry::command::{Change, Command, Revoke, RevokeAction};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Actor, Author, Identity, Reason};
use trimtab_registry::timestamp::Timestamp;
use trimtab_tls::Role;

use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome};
use crate::monitor::clients;
use crate::operations::Operations;
use crate::wall_clock;

/// Maximum number of removed instances listed in a response.
const INSTANCES_MAX: usize = 100;

/// Timeout for counting affected connections on other replicas.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

impl Operations {
    /// Revokes or restores an identity.
    pub(crate) async fn revoke(
        &self,
        client: Identity,
        request: RevokeRequest,
    ) -> Result<RevokeResponse, Status> {
        let mut identities = parse_identities(&request.identity)?;
        let action = match (request.restore, request.undo) {
            (false, false) => RevokeAction::Revoke,
            (true, false) => RevokeAction::Restore,
            (true, true) => RevokeAction::Undo,
            (false, true) => {
                return Err(from_invalid(Invalid::new("undo", true, "requires restore")));
            }
        };
        if !request.restore {
            identities = filter_by_role(self, identities)?;
            for identity in &identities {
                ensure_not_member(self, identity)?;
            }
        }

        let change = Change {
            author: Author {
                actor: Actor::parse(&request.actor).map_err(from_invalid)?,
                identity: client,
            },
            reason: Reason::parse(&request.reason).map_err(from_invalid)?,
            at: wall_clock::now(),
            // Always force the revocation of an operator or replica. They can register instances of
            // any service, and could otherwise use those instances to block their own revocation.
            force: request.force
                || (action == RevokeAction::Revoke
                    && identities
                        .iter()
                        .any(|identity| is_operator_or_replica(self, identity))),
            started: request.started_at_revision.map(Revision),
            ..Change::default()
        };

        let is_replica = identities.iter().any(|identity| is_replica(self, identity));
        let connections = if request.restore {
            0
        } else {
            count_connections(self, &identities).await
        };

        let command = Command::Revoke(Revoke {
            identities: identities.clone(),
            action,
            change,
        });
        let (changed, removed, rollouts) = match self.cluster.raft.propose(command).await? {
            Outcome::Revoked {
                changed,
                removed,
                rollouts,
            } => (changed, removed, rollouts),
            other => return Err(unexpected_outcome(&other)),
        };

        let accepts_from = match action {
            RevokeAction::Revoke => None,
            RevokeAction::Restore | RevokeAction::Undo => self.wait_for_cutoff(&identities).await,
        };
        let instances = removed
            .iter()
            .take(INSTANCES_MAX)
            .map(|key| format!("{}/{}", key.service, key.instance));
        let releases = |is_paused| {
            let rollouts = rollouts
                .iter()
                .filter(|rollout| rollout.is_paused() == is_paused);
            let canaries = rollouts.flat_map(|rollout| &rollout.canaries);
            let releases = canaries.map(|canary| GroupRef {
                service: canary.service.to_string(),
                group: canary.group.to_string(),
            });
            releases.collect()
        };
        Ok(RevokeResponse {
            changed,
            connections,
            instance_count: removed.len() as u32,
            instances: instances.collect(),
            is_replica,
            paused: releases(true),
            at_full_traffic: releases(false),
            accepts_from: accepts_from.map(convert::timestamp),
        })
    }

    /// Waits for the cutoff of restored identities' certificates, and returns it.
    ///
    /// The cutoff is rounded up to a whole second, and a script may issue a certificate right away.
    async fn wait_for_cutoff(&self, identities: &[Identity]) -> Option<Timestamp> {
        let registry = self.cluster.raft.registry();
        let cutoffs = identities
            .iter()
            .filter_map(|identity| registry.restored().get(identity));
        let cutoff = *cutoffs.max()?;

        let remaining = cutoff.saturating_duration_since(wall_clock::now());
        sleep(remaining.min(Duration::from_secs(1))).await;
        Some(cutoff)
    }

    /// Lists the revoked identities.
    pub(crate) async fn list_revoked(&self) -> Result<ListRevokedResponse, Status> {
        self.cluster.raft.operator_read_barrier().await?;
        let registry = self.cluster.raft.registry();

        let revoked = registry
            .revoked()
            .iter()
            .map(|(identity, change)| Revocation {
                identity: identity.to_string(),
                change: Some(convert::cluster_change(change)),
            });
        Ok(ListRevokedResponse {
            revoked: revoked.collect(),
        })
    }
}

/// Parses an identity. A list of DNS names yields one identity per name, because any one of them is
/// enough to authenticate.
fn parse_identities(text: &str) -> Result<Vec<Identity>, Status> {
    let identity = Identity::parse(text).map_err(from_invalid)?;
    if let Some(names) = text.strip_prefix("dns:") {
        return names
            .split(',')
            .map(|name| format!("dns:{}", name.to_ascii_lowercase()))
            .map(|name| Identity::parse(&name).map_err(from_invalid))
            .collect();
    }
    if text.contains("://") {
        return Ok(vec![identity]);
    }

    let rule = "must be an identity such as spiffe://trimtab/operator/ann or dns:cart.corp";
    Err(from_invalid(Invalid::new("identity", text, rule)))
}

/// Counts the connections from `identities` across all replicas, falling back to the local count on
/// timeout.
async fn count_connections(operations: &Operations, identities: &[Identity]) -> u32 {
    let monitor = &operations.monitor;
    let list_all = monitor.list_clients(ListClientsRequest::default());
    let clients = match timeout(COUNT_TIMEOUT, list_all).await {
        Ok(all) => all.clients,
        Err(_) => clients::list_local(monitor, ListOwnClientsRequest::default()).clients,
    };

    let is_affected = |client: &&ConnectedClient| {
        let client_identity = Identity::parse(&client.identity);
        let is_revoked = |name: &str| identities.iter().any(|revoked| revoked.as_str() == name);
        client_identity.is_ok_and(|identity| identity.names().any(|name| is_revoked(&name)))
    };
    clients
        .iter()
        .filter(is_affected)
        .map(|client| client.connections)
        .sum()
}

/// Keeps only the identities that have a role, since an identity without a role can't authenticate.
///
/// # Errors
///
/// Fails if no identity has a role, so that revoking a misspelled identity doesn't appear to
/// succeed.
fn filter_by_role(
    operations: &Operations,
    identities: Vec<Identity>,
) -> Result<Vec<Identity>, Status> {
    let Some(tls) = operations.net.tls.as_deref() else {
        return Ok(identities);
    };

    let has_role = |identity: &Identity| tls.roles.role(&identity.as_str().into()).is_some();
    let (with_role, without_role): (Vec<_>, Vec<_>) = identities.into_iter().partition(has_role);
    if with_role.is_empty()
        && let Some(identity) = without_role.first()
    {
        return Err(Status::failed_precondition(format!(
            "{identity} has no role, so there is nothing to revoke. To list connected \
             identities: trimtab auth clients"
        )));
    }
    Ok(with_role)
}

fn is_replica(operations: &Operations, identity: &Identity) -> bool {
    let tls = operations.net.tls.as_deref();
    let role = tls.and_then(|tls| tls.roles.role(&identity.as_str().into()));
    matches!(role, Some(Role::Replica(_)))
}

fn is_operator_or_replica(operations: &Operations, identity: &Identity) -> bool {
    let tls = operations.net.tls.as_deref();
    let role = tls.and_then(|tls| tls.roles.role(&identity.as_str().into()));
    matches!(role, Some(Role::Operator(_) | Role::Replica(_)))
}

/// Fails if `identity` belongs to a cluster member, because revoking the identity would cut that
/// member off from Raft.
fn ensure_not_member(operations: &Operations, identity: &Identity) -> Result<(), Status> {
    let Some(tls) = operations.net.tls.as_deref() else {
        return Ok(());
    };

    let status = operations.cluster.raft.status();
    let members = &status.borrow().members.membership;
    let local_identity = Identity::parse(tls.credentials.current().identity().as_str());
    let is_local_identity =
        local_identity.is_ok_and(|parsed| parsed.names().any(|name| name == identity.as_str()));
    let local_role = tls.roles.role(tls.credentials.current().identity());

    let reason = match tls.roles.role(&identity.as_str().into()) {
        Some(Role::Replica(Some(id))) if members.get(ReplicaId(id)).is_some() => format!(
            "{identity} belongs to replica {id}, which is still a member. Remove it first: \
                 trimtab cluster remove {id}"
        ),
        Some(Role::Replica(_)) if local_role == Some(Role::Replica(None)) => {
            "cannot revoke an identity that all replicas share. Rotate the CA instead: see \
                 docs/guides/certificates.md"
                .to_owned()
        }
        _ if is_local_identity => {
            format!("cannot revoke {identity} because this replica's own certificate uses it")
        }
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(reason))
}
