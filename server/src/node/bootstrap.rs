//! Creates or joins a cluster the first time a replica starts.
//!
//! Until it has a cluster, a replica only serves `Identify` and health checks, and polls its peers
//! with `Identify`. If the peers know the replica under a different disk ID, its data directory has
//! been wiped. The replica has then forgotten its votes and could vote twice in one term, so it
//! waits for `trimtab cluster readmit`.
//!
//! Before creating a single-member cluster, a replica listens for 1.2 seconds for messages from a
//! cluster that it used to belong to. If a message arrives, the replica waits to be readmitted
//! instead. If the former cluster only makes contact later, the replica abandons its new registry
//! and rejoins that cluster (see `older_cluster`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::net::TcpListener;
use tokio::time::sleep;
use trimtab_proto::internal::v1::IdentifyResponse;
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::replica::ReplicaId;

use crate::config::InitialCluster;
use crate::net::listener::Acceptor;
use crate::raft::membership::{Contact, cluster_id};
use crate::raft::other_clusters::OtherMember;
use crate::raft::start;
use crate::raft::storage::store::Storage;
use crate::raft::transport::{LocalReplica, identify_at};

pub(crate) mod configured_peers;
mod decide;
pub mod error;
pub mod marker_files;
pub(crate) mod older_cluster;
mod server;

use decide::{Decision, NewReplica, decide_join, decide_new_cluster, member_addresses};
use error::BootstrapError;
use marker_files::MarkerFiles;
use server::BootstrapServer;

/// Interval between rounds of `Identify` requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long to listen for messages from a former cluster before creating a single-member cluster.
///
/// This is long enough to hear from a running member. A leader sends heartbeats every 100 ms and
/// reconnects after 500 ms. A member with no leader requests votes at least once a second.
const FORMER_CLUSTER_WAIT: Duration = Duration::from_millis(1_200);

/// The result of a successful bootstrap.
#[derive(Debug)]
pub struct Bootstrapped {
    /// The listener, handed back for use by the main gRPC server.
    pub listener: TcpListener,
    /// Whether bootstrapping created a new, empty cluster.
    pub is_new_cluster: bool,
}

/// Creates or joins a cluster, unless the data directory already belongs to one.
///
/// Waits indefinitely for the other initial members. `is_new_address` means that the OS just
/// assigned the port, so no former cluster can know this address.
pub async fn bootstrap(
    listener: TcpListener,
    acceptor: &Acceptor,
    storage: &mut Storage,
    markers: &MarkerFiles,
    local: LocalReplica,
    is_new_address: bool,
    initial: InitialCluster,
) -> Result<Bootstrapped, BootstrapError> {
    let identity = storage.identity();
    if identity.cluster_id != 0 {
        // The directory already belongs to a cluster, so any rejoin marker is stale. A marker can
        // be left over if the replica once started with an empty directory and an operator later
        // put the data back.
        markers.remove_rejoin()?;
        return Ok(Bootstrapped {
            listener,
            is_new_cluster: false,
        });
    }

    let replica = NewReplica {
        id: identity.replica(),
        disk_id: identity.disk_id,
        address: local.contact.address,
        dialer: local.dialer,
    };
    let listener = listener.into_std()?;
    let listen_for = if is_new_address {
        Duration::ZERO
    } else {
        FORMER_CLUSTER_WAIT
    };
    let decision = decide(&listener, acceptor, markers, &replica, listen_for, initial).await?;

    let is_new_cluster = matches!(decision, Decision::Create(_));
    match decision {
        Decision::Create(initial_members) => {
            start::bootstrap(storage, &initial_members)?;
            // This replica may have belonged to another cluster before it lost its data. The marker
            // lets it abandon the new cluster if a member of the former cluster makes contact.
            if initial_members.len() == 1 && !is_new_address {
                markers.write_new_registry(cluster_id(&initial_members))?;
            }
        }
        Decision::Join(cluster_id) => start::join(storage, cluster_id)?,
        Decision::Wait(_) | Decision::WaitForAdmission(_) => {}
    }
    markers.remove_rejoin()?;

    Ok(Bootstrapped {
        listener: TcpListener::from_std(listener)?,
        is_new_cluster,
    })
}

/// Serves `Identify` and polls peers until it's clear which cluster this replica belongs to. Waits
/// at least `listen_for` before deciding on a single-member cluster.
async fn decide(
    listener: &std::net::TcpListener,
    acceptor: &Acceptor,
    markers: &MarkerFiles,
    replica: &NewReplica,
    listen_for: Duration,
    initial: InitialCluster,
) -> Result<Decision, BootstrapError> {
    let rejoin = markers.rejoin_file();
    let mut initial = match markers.read_rejoin()? {
        Some(members) if matches!(initial, InitialCluster::New(_)) => {
            tracing::warn!(
                "replica {} previously lost its data and is waiting to be readmitted by the \
                 cluster at {}. To create a new cluster instead, delete {} and restart the \
                 replica",
                replica.id,
                members.join(","),
                rejoin.display()
            );
            InitialCluster::Join(members)
        }
        _ => initial,
    };

    loop {
        let listener_copy = TcpListener::from_std(listener.try_clone()?)?;
        let response = identify_response(replica, &initial);
        let server = BootstrapServer::open(listener_copy, acceptor, response);
        let decision = poll_until_decided(replica, &initial, &server, acceptor).await;
        let former_member = match &decision {
            Ok(Decision::Create(initial_members)) => {
                wait_for_former_cluster(&server, initial_members, listen_for).await
            }
            _ => None,
        };

        // Close the server before propagating any error, so that the port is free for a restart.
        server.close().await;
        let decision = decision?;
        let Some(member) = former_member else {
            return Ok(decision);
        };

        tracing::warn!(
            "replica {} has an empty data directory, but replica {} at {} lists it as a member \
             of cluster {:016x}; waiting to be readmitted. To create a new cluster instead, stop \
             the other replicas, delete {} and restart this replica",
            replica.id,
            member.id,
            member.address,
            member.cluster_id,
            rejoin.display()
        );
        let members = fetch_member_addresses(&member, replica).await;
        markers.write_rejoin(&members)?;
        initial = InitialCluster::Join(members);
    }
}

/// Returns a member of another cluster that has contacted this replica, if any. Waits up to
/// `listen_for` if this replica is the only initial member.
async fn wait_for_former_cluster(
    server: &BootstrapServer,
    initial_members: &BTreeMap<ReplicaId, Contact>,
    listen_for: Duration,
) -> Option<OtherMember> {
    let is_only_member = initial_members.len() == 1;
    let wait = if is_only_member {
        listen_for
    } else {
        Duration::ZERO
    };
    server.set_waiting_for("possible messages from a previous cluster");
    let member = server
        .wait_for_contact(cluster_id(initial_members), wait)
        .await?;

    // Ignore the message if it came from an initial member. They have all just reported that they
    // aren't in another cluster, so the message must date from before its sender lost its data.
    let is_initial_member = initial_members
        .get(&member.id)
        .is_some_and(|initial_member| initial_member.address == member.address);
    if is_initial_member {
        None
    } else {
        Some(member)
    }
}

/// Returns `member`'s address, followed by those of any other voters it reports.
async fn fetch_member_addresses(member: &OtherMember, replica: &NewReplica) -> Vec<String> {
    let response = identify_at(
        &replica.dialer,
        &member.address,
        member.id,
        replica.id,
        replica.disk_id,
    )
    .await;
    let voters = response.map(|response| response.voters).unwrap_or_default();
    member_addresses(member, voters)
}

fn identify_response(replica: &NewReplica, initial: &InitialCluster) -> IdentifyResponse {
    IdentifyResponse {
        replica_id: replica.id.0,
        disk_id: replica.disk_id,
        address: replica.address.clone(),
        initial_members: match initial {
            InitialCluster::New(initial_members) => initial_members.keys().map(|id| id.0).collect(),
            InitialCluster::Join(_) => Vec::new(),
        },
        cluster_version: SUPPORTED,
        ..IdentifyResponse::default()
    }
}

async fn poll_until_decided(
    replica: &NewReplica,
    initial: &InitialCluster,
    server: &BootstrapServer,
    acceptor: &Acceptor,
) -> Result<Decision, BootstrapError> {
    let identify = async |id, address: &str| {
        let request = identify_at(&replica.dialer, address, id, replica.id, replica.disk_id);
        let (response, ()) = join(request, acceptor.limit.reserve_for_address(address)).await;
        response.map_err(|error| error.to_string())
    };

    loop {
        let decision = match initial {
            InitialCluster::New(initial_members) => {
                let peers = initial_members.iter().filter(|(id, _)| **id != replica.id);
                let requests =
                    peers.map(|(id, address)| async move { (*id, identify(*id, address).await) });
                let responses = join_all(requests).await.into_iter().collect();
                decide_new_cluster(replica, initial_members, &responses)?
            }
            InitialCluster::Join(members) => {
                let requests = members
                    .iter()
                    .map(|address| identify(ReplicaId::NONE, address));
                decide_join(replica, &join_all(requests).await)?
            }
        };

        // Update the `Identify` response that peers see. While this replica is waiting for
        // admission, omit `initial_members`. That list signals that the replica is about to create
        // its own cluster, so an existing cluster would refuse to add it.
        //
        // Start from a fresh response every round, so that the list returns if the replica stops
        // waiting for admission. Otherwise, replicas that all lost their data one after another
        // could never create a new cluster.
        let mut response = identify_response(replica, initial);
        let waiting_for = match decision {
            Decision::Wait(waiting_for) => waiting_for,
            Decision::WaitForAdmission(waiting_for) => {
                response.initial_members.clear();
                waiting_for
            }
            Decision::Join(_) | Decision::Create(_) => return Ok(decision),
        };
        server.set_response(response);
        if server.set_waiting_for(&waiting_for) {
            tracing::info!(
                replica = replica.id.0,
                "no cluster yet: waiting for {waiting_for}"
            );
        }

        sleep(POLL_INTERVAL).await;
    }
}
