//! The first start of a replica: it creates a cluster with its peers, or joins an existing one.
//!
//! Before that, the replica answers only `Identify`, and sends the same request to the others. A
//! replica whose data directory was emptied by mistake finds out here. The others know its id with
//! another disk id, so it waits for `trimtab cluster readmit`. Otherwise it could vote twice in one
//! term.
//!
//! A replica that creates a cluster alone first listens for 1.2 s. If it was a member of another
//! cluster, those members still try to reach it. If one does, the replica creates no cluster and
//! waits until that cluster adds it again. If one does so later, the replica gives up its new
//! registry and returns to that cluster (`older_cluster`).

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
use crate::raft::membership::{Member, cluster_id};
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

/// Time between two rounds of `Identify` requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a replica that creates a cluster alone waits for members of its former cluster. A
/// leader sends heartbeats every 100 ms and reconnects after 500 ms. Without a leader, a member
/// asks for votes at least once a second.
const FORMER_CLUSTER_WAIT: Duration = Duration::from_millis(1_200);

/// A replica that is a member of a cluster.
#[derive(Debug)]
pub struct Bootstrapped {
    /// The listener, to be used by the gRPC server.
    pub listener: TcpListener,
    /// Whether the cluster was created just now, without data.
    pub is_new_cluster: bool,
}

/// Creates or joins a cluster, unless the data directory belongs to one already. Waits without
/// limit for the other founders.
///
/// `is_new_address` is set if the system has just chosen the port, so that no other replica can
/// know this one.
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
        // The data directory belongs to a cluster, so there is nothing to rejoin. A marker may be
        // left from a time when the directory was empty, before its data was put back.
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
            // An older cluster may still know this address. The marker allows the replica to give
            // up the new cluster if a member of the older one contacts it.
            if initial_members.len() == 1 && !is_new_address {
                markers.write_new(cluster_id(&initial_members))?;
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

/// Serves `Identify` and asks the others until it is clear which cluster this replica belongs to. A
/// sole founder listens for at least `listen_for`.
async fn decide(
    listener: &std::net::TcpListener,
    acceptor: &Acceptor,
    markers: &MarkerFiles,
    replica: &NewReplica,
    listen_for: Duration,
    initial: InitialCluster,
) -> Result<Decision, BootstrapError> {
    let rejoin = markers.rejoin_file();
    let mut initial = match markers.members()? {
        Some(members) if matches!(initial, InitialCluster::New(_)) => {
            tracing::warn!(
                "replica {} lost its data earlier, and waits until the cluster at {} readmits it. To create a new cluster instead, remove {} and start the replica again",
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
        let contact = match &decision {
            Ok(Decision::Create(initial_members)) => {
                wait_for_former_cluster(&server, initial_members, listen_for).await
            }
            _ => None,
        };

        // The server is also closed after an error, so that the port is free for the next start.
        server.close().await;
        let decision = decision?;
        let Some(member) = contact else {
            return Ok(decision);
        };

        tracing::warn!(
            "replica {} has an empty data directory, but replica {} at {} knows it as a member of cluster {:016x}. It waits until this cluster readmits it. To create a new cluster instead, stop the other replicas, remove {}, and start this replica again",
            replica.id,
            member.id,
            member.address,
            member.cluster_id,
            rejoin.display()
        );
        let members = fetch_members(&member, replica).await;
        markers.write_rejoin(&members)?;
        initial = InitialCluster::Join(members);
    }
}

/// Returns a member of another cluster that has contacted this founder. A sole founder waits up to
/// `listen_for` for one.
async fn wait_for_former_cluster(
    server: &BootstrapServer,
    initial_members: &BTreeMap<ReplicaId, Member>,
    listen_for: Duration,
) -> Option<OtherMember> {
    let is_only_member = initial_members.len() == 1;
    let wait = if is_only_member {
        listen_for
    } else {
        Duration::ZERO
    };
    server.set_waiting_for("members that may know it");
    let member = server
        .wait_for_contact(cluster_id(initial_members), wait)
        .await?;

    // Messages from another founder are ignored. That founder has just answered that it is in no
    // other cluster, so its messages are from before it lost its data.
    let is_initial_member = initial_members
        .get(&member.id)
        .is_some_and(|initial_member| initial_member.address == member.address);
    if is_initial_member {
        None
    } else {
        Some(member)
    }
}

/// The addresses of a member's cluster: its own, and those of the other voters if it returns them.
async fn fetch_members(member: &OtherMember, replica: &NewReplica) -> Vec<String> {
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
                let others = initial_members.iter().filter(|(id, _)| **id != replica.id);
                let requests = others.map(|(id, at)| async move { (*id, identify(*id, at).await) });
                let responses = join_all(requests).await.into_iter().collect();
                decide_new_cluster(replica, initial_members, &responses)?
            }
            InitialCluster::Join(members) => {
                let requests = members.iter().map(|at| identify(ReplicaId::NONE, at));
                decide_join(replica, &join_all(requests).await)?
            }
        };

        // A cluster adds no replica whose answer lists founders, because that replica is about to
        // create another cluster. So a replica that waits for admission leaves them out. This holds
        // for one round only: if all replicas lose their data one after another, they must still be
        // able to create a new cluster.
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
