//! Lists the clients of all replicas.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use futures_util::future::join_all;
use trimtab_proto::internal::v1::{ListOwnClientsRequest, ListOwnClientsResponse};
use trimtab_proto::v1::{ConnectedClient, ListClientsRequest, ListClientsResponse};

use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;
use crate::auth::open_connections::PastClient;
use crate::monitor::Monitor;
use crate::raft::transport::query::SHORT_TIMEOUT;

/// Maximum number of clients listed per replica.
const CLIENTS_MAX: usize = 10_000;

impl Monitor {
    /// Lists the clients of every replica, noting any replicas that don't respond.
    pub(crate) async fn list_clients(&self, request: ListClientsRequest) -> ListClientsResponse {
        let query = ListOwnClientsRequest {
            plaintext_only: request.plaintext_only,
        };
        let peer_ids = self.cluster.peers.ids();
        let requests = peer_ids.iter().map(|id| async move {
            let response = self.cluster.peers.query(*id, SHORT_TIMEOUT, &query).await;
            response.map_err(|_| *id)
        });

        let mut merged = ListClientsResponse::default();
        let responses = join_all(requests).await.into_iter();
        for response in responses.chain([Ok(list_local(self, query))]) {
            match response {
                Ok(response) => {
                    merged.clients.extend(response.clients);
                    merged.omitted += response.omitted;
                }
                Err(replica) => merged.unreachable_replicas.push(replica.0),
            }
        }

        merged
            .clients
            .sort_by(|a, b| (&a.identity, &a.address).cmp(&(&b.identity, &b.address)));
        merged
    }
}

/// Lists this replica's clients. Connections from the same client are merged if they have the same
/// `uses` and user agent.
pub(crate) fn list_local(
    monitor: &Monitor,
    request: ListOwnClientsRequest,
) -> ListOwnClientsResponse {
    let connections = &monitor.net.connections;
    let mut clients: BTreeMap<_, ConnectedClient> = BTreeMap::new();
    let mut omitted = 0;

    let connected = connections
        .clients()
        .into_iter()
        .map(|client| describe_connected(&client))
        .filter(|client| !client.uses.is_empty());
    let disconnected = connections
        .past_clients()
        .into_iter()
        .map(|(client, disconnected_at)| describe_disconnected(client, disconnected_at));
    for client in connected.chain(disconnected) {
        if request.plaintext_only && !client.is_plaintext {
            continue;
        }

        let name = match client.identity.as_str() {
            "" => client.address.clone(),
            identity => identity.to_owned(),
        };

        let is_full = clients.len() >= CLIENTS_MAX;
        match clients.entry((name, client.uses.clone(), client.user_agent.clone())) {
            Entry::Vacant(_) if is_full => omitted += 1,
            Entry::Vacant(entry) => {
                entry.insert(client);
            }
            Entry::Occupied(mut entry) => {
                let merged = entry.get_mut();
                merged.connections += client.connections;
                merged.certificate_expires_at = merged
                    .certificate_expires_at
                    .min(client.certificate_expires_at);
            }
        }
    }

    let replica_id = monitor.cluster.id;
    let clients = clients.into_values();
    ListOwnClientsResponse {
        clients: clients
            .map(|client| ConnectedClient {
                replica_id: replica_id.0,
                ..client
            })
            .collect(),
        omitted,
    }
}

fn describe_connected(client: &ClientConnection) -> ConnectedClient {
    let certificate = client.certificate.as_ref();
    ConnectedClient {
        identity: client
            .identity()
            .map(ToString::to_string)
            .unwrap_or_default(),
        address: client.address.ip().to_string(),
        role: match &client.subject {
            Subject::Role(role) => role.to_string(),
            _ => String::new(),
        },
        uses: client.uses(),
        user_agent: client.user_agent().to_owned(),
        certificate_expires_at: certificate.map_or(0, |certificate| certificate.not_after),
        connections: 1,
        is_plaintext: matches!(
            client.subject,
            Subject::Plaintext | Subject::EurekaPlaintext
        ),
        ..ConnectedClient::default()
    }
}

/// Builds the entry for a plaintext client that has disconnected.
fn describe_disconnected(client: PastClient, disconnected_at: u64) -> ConnectedClient {
    ConnectedClient {
        address: client.address.to_string(),
        uses: client.uses,
        user_agent: client.user_agent,
        is_plaintext: true,
        disconnected_at,
        ..ConnectedClient::default()
    }
}
