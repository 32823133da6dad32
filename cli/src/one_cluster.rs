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
use crate::error::{CliError, ExitCode};

/// How long a name or a replica may take to answer. A replica that hangs delays each command by
/// this time.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// Asks all addresses of the endpoints for their cluster. Those that do not answer in time are left
/// out.
pub(crate) async fn check(global: &GlobalArgs) -> Result<(), CliError> {
    let addresses = resolve(&global.replicas()?).await;
    if addresses.len() < 2 {
        return Ok(());
    }

    let credentials = global.credentials()?;
    let mut asked = JoinSet::new();
    for address in addresses {
        let mut replica = Replicas::parse(&address.to_string())?;
        if let Some(credentials) = &credentials {
            replica = replica.with_tls(credentials);
        }
        asked.spawn(async move { Some((address, identify(&replica).await?)) });
    }
    let answers = asked.join_all().await.into_iter().flatten().collect();

    match conflict(&answers) {
        None => Ok(()),
        Some(conflict) => Err(CliError::new(ExitCode::Refused, conflict).hint(
            "repeat the command with the --endpoints of one cluster. docs/guides/recovery.md says how to make one cluster of them",
        )),
    }
}

async fn resolve(replicas: &Replicas) -> BTreeSet<SocketAddr> {
    let mut lookups = JoinSet::new();
    for endpoint in replicas.endpoints() {
        let name = endpoint.trim_start_matches("http://").to_owned();
        lookups.spawn(async move {
            let found = timeout(ANSWER_TIMEOUT, lookup_host(name)).await;
            Some(found.ok()?.ok()?.collect::<Vec<_>>())
        });
    }
    let found = lookups.join_all().await;
    found.into_iter().flatten().flatten().collect()
}

async fn identify(replica: &Replicas) -> Option<GetReplicaIdResponse> {
    // An error counts as an answer, so that a replica that is down is not asked again.
    let once = |channel| async move {
        let mut client = ClusterClient::new(channel);
        let answer = client.get_replica_id(GetReplicaIdRequest {}).await;
        Ok(Response::new(answer.ok().map(Response::into_inner)))
    };
    let answer = replica.call("GetReplicaId", Retry::ReadOnly, ANSWER_TIMEOUT, once);
    answer.await.ok()?
}

/// Describes why the answers are not those of one cluster. `None` if they are.
fn conflict(answers: &BTreeMap<SocketAddr, GetReplicaIdResponse>) -> Option<String> {
    let mut clusters = BTreeMap::<u64, Vec<String>>::new();
    let mut replicas = BTreeMap::new();
    for (address, answer) in answers {
        let id = answer.replica_id;
        clusters
            .entry(answer.cluster_id)
            .or_default()
            .push(address.to_string());

        let earlier = replicas.insert((answer.cluster_id, id), (address, answer.process_id));
        if let Some((other, process_id)) = earlier
            && process_id != answer.process_id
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
