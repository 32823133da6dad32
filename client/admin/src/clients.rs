//! The clients that are connected to the replicas.

use std::time::SystemTime;

use serde::Serialize;
use trimtab_client::Error;
use trimtab_proto::v1 as wire;

use crate::stubs::cluster;
use crate::{AdminClient, convert, serde_helpers};

/// The clients of all replicas that answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClientList {
    /// Sorted by identity and address.
    pub clients: Vec<ConnectedClient>,
    /// Replicas that did not answer. Their clients are missing.
    pub unreachable_replicas: Vec<u64>,
    /// The number of clients that are left out. Each replica lists at most 10,000.
    pub omitted: u64,
}

/// The connections of one client to one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConnectedClient {
    /// The identity that its certificate proves; `None`: it has no certificate.
    pub identity: Option<String>,
    /// Its IP address.
    pub address: String,
    /// Its role, such as `service/catalog`.
    pub role: Option<String>,
    /// What uses the connections, such as `caller web-1`. The list may be incomplete.
    pub uses: Vec<String>,
    /// When its certificate ends.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub certificate_ends: Option<SystemTime>,
    /// The number of its connections; 0: it has disconnected.
    pub connections: u32,
    /// The replica that it is connected to.
    pub replica_id: u64,
    /// Whether it uses no TLS.
    pub is_plain_text: bool,
    /// When it disconnected; `None`: it is connected.
    #[serde(serialize_with = "serde_helpers::timestamp")]
    pub disconnected_at: Option<SystemTime>,
}

impl AdminClient {
    /// The clients of all replicas, and those that were connected without TLS within the last day.
    pub async fn clients(&self, plain_text_only: bool) -> Result<ClientList, Error> {
        let answer = self
            .read("ListClients", |channel| async move {
                let request = wire::ListClientsRequest { plain_text_only };
                cluster(channel).list_clients(request).await
            })
            .await?;
        let mut clients: Vec<_> = answer.clients.into_iter().map(connected_client).collect();
        clients.sort_by(|a, b| {
            let key = |client: &ConnectedClient| (client.identity.clone(), client.address.clone());
            key(a).cmp(&key(b))
        });
        Ok(ClientList {
            clients,
            unreachable_replicas: answer.unreachable_replicas,
            omitted: answer.omitted,
        })
    }
}

fn connected_client(wire: wire::ConnectedClient) -> ConnectedClient {
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    ConnectedClient {
        identity: given(wire.identity),
        address: wire.address,
        role: given(wire.role),
        uses: wire.uses,
        certificate_ends: convert::seconds(wire.certificate_ends),
        connections: wire.connections,
        replica_id: wire.replica_id,
        is_plain_text: wire.is_plain_text,
        disconnected_at: convert::seconds(wire.disconnected_at),
    }
}
