//! Rejects endpoints that span several clusters, since a command would only reach one of them.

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

/// Timeout for each DNS lookup and replica query. A hung replica delays every command by this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Checks that every endpoint address reports the same cluster, skipping any that time out.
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

    match find_conflict(&responses) {
        None => Ok(()),
        Some(conflict) => Err(CliError::new(ErrorReason::Rejected, conflict).hint(
            "retry with --endpoints set to a single cluster. To reunite the clusters, see \
             docs/guides/disaster-recovery.md",
        )),
    }
}

/// Resolves all endpoints, skipping lookups that fail or time out.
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

/// Fetches a replica's cluster, replica and process IDs, or returns `None` on error or timeout.
async fn identify(replica: &Replicas) -> Option<GetReplicaIdResponse> {
    // Map errors to `Ok(None)` so that `call` doesn't delay the command by retrying a replica that
    // is down.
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

/// Describes how the responses conflict, or returns `None` if they're consistent with one cluster.
fn find_conflict(responses: &BTreeMap<SocketAddr, GetReplicaIdResponse>) -> Option<String> {
    let mut clusters = BTreeMap::<u64, Vec<String>>::new();
    let mut replicas = BTreeMap::new();
    for (address, response) in responses {
        let id = response.replica_id;
        clusters
            .entry(response.cluster_id)
            .or_default()
            .push(address.to_string());

        // Detect two replicas that were started from copies of one data directory: they report the
        // same cluster and replica IDs, but different process IDs. If the process IDs match too,
        // it's just one replica listening on several addresses.
        let duplicate = replicas.insert((response.cluster_id, id), (address, response.process_id));
        if let Some((other, process_id)) = duplicate
            && process_id != response.process_id
        {
            return Some(format!(
                "the endpoints belong to different clusters: {other} and {address} are both \
                 running as replica {id}, from copies of the same data directory"
            ));
        }
    }

    if clusters.len() < 2 {
        return None;
    }
    let memberships: Vec<String> = clusters
        .iter()
        .map(|(id, addresses)| format!("{} in cluster {id:016x}", addresses.join(",")))
        .collect();
    Some(format!(
        "the endpoints belong to different clusters: {}",
        memberships.join("; ")
    ))
}
