//! Refuses endpoints that belong to different clusters. A command would read or change only one of
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Response;
use trimtab_client::registry::{Replicas, Retry};
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::{GetReplicaIdRequest, GetReplicaIdResponse};

use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};

/// How long a name or a replica may take to answer. A replica that hangs delays each command by
/// this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Asks all addresses of the endpoints for their cluster. An address that does not answer in time
/// is left out.
pub(crate) async fn check(global: &GlobalArgs) -> Result<(), CliError> {
    let addresses = resolve(&global.replicas()?).await;
    if addresses.len() < 2 {
        return Ok(());
    }

    let credentials = global.credentials()?;
    let mut requests = JoinSet::new();
    for address in addresses {
        let mut replica = Replicas::parse(&address.to_string())?;
        if let Some(credentials) = &credentials {
            replica = replica.with_tls(credentials);
        }
        requests.spawn(async move {
            let response = identify(&replica).await?;
            Some((address, response))
        });
    }
    let responses = requests.join_all().await.into_iter().flatten().collect();

    match conflict(&responses) {
        None => Ok(()),
        Some(conflict) => Err(CliError::new(ErrorReason::Rejected, conflict).hint(
            "repeat the command with the --endpoints of one cluster. docs/guides/disaster-recovery.md says how to make one cluster of them",
        )),
    }
}

/// Returns the addresses of all endpoints. A name that cannot be resolved in time is left out.
async fn resolve(replicas: &Replicas) -> BTreeSet<SocketAddr> {
    let mut lookups = JoinSet::new();
    for endpoint in replicas.endpoints() {
        let name = endpoint.trim_start_matches("http://").to_owned();
        lookups.spawn(async move {
            match timeout(RESPONSE_TIMEOUT, lookup_host(name)).await {
                Ok(Ok(addresses)) => addresses.collect::<Vec<_>>(),
                Ok(Err(_)) | Err(_) => Vec::new(),
            }
        });
    }
    lookups.join_all().await.into_iter().flatten().collect()
}

/// Asks a replica for its ids. Returns `None` if the request fails or takes too long.
async fn identify(replica: &Replicas) -> Option<GetReplicaIdResponse> {
    // `call` would retry after an error, and a replica that is down would delay the command. So the
    // closure turns an error into a successful `None`.
    let query_replica = |channel| async move {
        let mut client = ClusterClient::new(channel);
        let response = client.get_replica_id(GetReplicaIdRequest {}).await;
        Ok(Response::new(response.ok().map(Response::into_inner)))
    };
    let response = replica.call(
        "GetReplicaId",
        Retry::ReadOnly,
        RESPONSE_TIMEOUT,
        query_replica,
    );
    response.await.unwrap_or_default()
}

/// Describes why the answers cannot come from one cluster. Returns `None` if they can.
fn conflict(responses: &BTreeMap<SocketAddr, GetReplicaIdResponse>) -> Option<String> {
    let mut clusters = BTreeMap::<u64, Vec<String>>::new();
    let mut replicas = BTreeMap::new();
    for (address, response) in responses {
        let id = response.replica_id;
        clusters
            .entry(response.cluster_id)
            .or_default()
            .push(address.to_string());

        // One process may answer at several addresses. But two processes with the same cluster id
        // and replica id run from copies of one data directory.
        let earlier = replicas.insert((response.cluster_id, id), (address, response.process_id));
        if let Some((other, process_id)) = earlier
            && process_id != response.process_id
        {
            return Some(format!(
                "the endpoints belong to different clusters: {other} and {address} both run as replica {id}, from copies of one data directory"
            ));
        }
    }

    if clusters.len() < 2 {
        return None;
    }
    let memberships: Vec<String> = clusters
        .iter()
        .map(|(id, addresses)| format!("{} to cluster {id:016x}", addresses.join(",")))
        .collect();
    Some(format!(
        "the endpoints belong to different clusters: {}",
        memberships.join("; ")
    ))
}
