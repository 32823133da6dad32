//! Tests of three replicas that are connected over loopback.

use std::collections::BTreeMap;
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::{Handle as RuntimeHandle, Runtime};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::internal::v1::install_snapshot_request::Part;
use trimtab_proto::internal::v1::peer_server::{Peer, PeerServer};
use trimtab_proto::internal::v1::{
    AcksRequest, AcksResponse, AlarmsRequest, AlarmsResponse, ForwardKeepalivesRequest,
    ForwardKeepalivesResponse, IdentifyRequest, IdentifyResponse, InstallSnapshotRequest,
    InstallSnapshotResponse, ListOwnClientsRequest, ListOwnClientsResponse, LoadRequest,
    LoadResponse, PollRequest, PollResponse, RaftRequest, RaftResponse, ReplicaStatusRequest,
    ReplicaStatusResponse, ReportFailureRequest, ReportFailureResponse, RolloutCheckpointsRequest,
    RolloutCheckpointsResponse,
};
use trimtab_registry::outcome::Outcome;

use super::super::error::ProposeError;
use super::super::handle::Handle;
use super::super::membership::Member;
use super::super::start::{found, start};
use super::super::testing::register;
use super::recorder::{ListenerCall, PATIENCE, Recorder, instances, until};
use crate::auth::tls_settings::Dialer;
use crate::raft::config::ReplicaConfig;
use crate::raft::snapshot_receiver::SnapshotReceiver;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::Storage;
use crate::raft::testing::own_host;
use crate::raft::transport::{LocalReplica, MESSAGE_BYTES_MAX, Peers};

/// The `Peer` service of a replica, with Raft messages and snapshots only.
struct Door(Handle);

fn refused(error: impl std::fmt::Display) -> Status {
    Status::failed_precondition(error.to_string())
}

#[tonic::async_trait]
impl Peer for Door {
    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let mut requests = request.into_inner();
        while let Some(request) = requests.message().await? {
            self.0.step(request).map_err(refused)?;
        }
        Ok(Response::new(RaftResponse {}))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let mut parts = request.into_inner();
        let mut arriving = None;
        let mut from_disk = 0;
        while let Some(request) = parts.message().await? {
            match (request.part, &mut arriving) {
                (Some(Part::Head(head)), None) => {
                    let to = Identity {
                        replica_id: head.to_replica,
                        cluster_id: head.cluster_id,
                        disk_id: head.to_disk,
                    };
                    let checked = self.0.check_receiver(to);
                    checked.map_err(refused)?;
                    from_disk = head.from_disk;
                    arriving = Some(SnapshotReceiver::begin(head).map_err(refused)?);
                }
                (Some(Part::Chunk(chunk)), Some(arriving)) => {
                    arriving.push(&chunk).map_err(refused)?;
                }
                _ => return Err(refused("a head, then chunks")),
            }
        }
        let arriving = arriving.ok_or_else(|| refused("nothing came"))?;
        let message = arriving.finish().map_err(refused)?;
        self.0.install(from_disk, message).await.map_err(refused)?;
        Ok(Response::new(InstallSnapshotResponse {}))
    }

    async fn forward_keepalives(
        &self,
        _: Request<ForwardKeepalivesRequest>,
    ) -> Result<Response<ForwardKeepalivesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn poll(&self, _: Request<PollRequest>) -> Result<Response<PollResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn acks(&self, _: Request<AcksRequest>) -> Result<Response<AcksResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn load(&self, _: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn rollout_checkpoints(
        &self,
        _: Request<RolloutCheckpointsRequest>,
    ) -> Result<Response<RolloutCheckpointsResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn report_failure(
        &self,
        _: Request<ReportFailureRequest>,
    ) -> Result<Response<ReportFailureResponse>, Status> {
        Err(Status::unimplemented("not part of consensus"))
    }

    async fn alarms(&self, _: Request<AlarmsRequest>) -> Result<Response<AlarmsResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn identify(
        &self,
        _: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn replica_status(
        &self,
        _: Request<ReplicaStatusRequest>,
    ) -> Result<Response<ReplicaStatusResponse>, Status> {
        Ok(Response::new(ReplicaStatusResponse::default()))
    }

    async fn list_own_clients(
        &self,
        _: Request<ListOwnClientsRequest>,
    ) -> Result<Response<ListOwnClientsResponse>, Status> {
        Ok(Response::new(ListOwnClientsResponse::default()))
    }
}

struct Running {
    handle: Handle,
    recorder: Recorder,
    /// The replica's own runtime, so that all of its tasks end with it. An `Option`, because a
    /// runtime must not be dropped within another one.
    runtime: Option<Runtime>,
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(super) struct Cluster {
    listeners: BTreeMap<u64, TcpListener>,
    members: BTreeMap<u64, String>,
    directories: BTreeMap<u64, TempDir>,
    running: BTreeMap<u64, Running>,
    starts: u64,
}

impl Cluster {
    /// Three replicas; those in `waiting` are not started yet.
    pub(super) async fn start(waiting: &[u64]) -> Self {
        let mut listeners = BTreeMap::new();
        let mut members = BTreeMap::new();
        for id in 1..=3 {
            let listener = TcpListener::bind(own_host()).await.expect("binds");
            let address = listener.local_addr().expect("is bound");
            members.insert(id, address.to_string());
            listeners.insert(id, listener);
        }
        let directories = members
            .keys()
            .map(|id| (*id, tempfile::tempdir().expect("tempdir")));
        let mut cluster = Self {
            directories: directories.collect(),
            listeners,
            members,
            running: BTreeMap::new(),
            starts: 0,
        };
        for id in (1..=3).filter(|id| !waiting.contains(id)) {
            cluster.run(id).await;
        }
        cluster
    }

    async fn run(&mut self, id: u64) {
        let founders = self.founders();
        self.starts += 1;
        let directory = self.directories[&id].path().to_owned();
        let fresh = Identity::of_new(id, 10 + id);
        let config = ReplicaConfig {
            tick_interval: Duration::from_millis(20),
            snapshot_every: 20,
            trailing_entries: 5,
            ..ReplicaConfig::new(fresh, self.starts)
        };
        let mut storage = eventually(async || Storage::open(&directory, fresh)).await;
        if storage.identity().cluster_id == 0 {
            found(&mut storage, &founders).expect("founds");
        }
        let own = LocalReplica {
            id,
            cluster_id: storage.identity().cluster_id,
            contact: Member {
                address: self.members[&id].clone(),
                disk_id: 10 + id,
            },
            dialer: Dialer::default(),
        };
        let listener = match self.listeners.remove(&id) {
            Some(listener) => listener,
            None => eventually(|| TcpListener::bind(self.members[&id].clone())).await,
        };
        let listener = listener.into_std().expect("converts");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("builds");
        let recorder = Recorder::default();
        let handle = {
            let _within = runtime.enter();
            let peers =
                Peers::new(own, self.members.clone(), RuntimeHandle::current()).expect("addresses");
            start(config, storage, peers, recorder.clone()).expect("starts")
        };
        let door =
            PeerServer::new(Door(handle.clone())).max_decoding_message_size(MESSAGE_BYTES_MAX);
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("converts");
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let served = Server::builder().add_service(door);
            served.serve_with_incoming(incoming).await.expect("serves");
        });
        let running = Running {
            handle,
            recorder,
            runtime: Some(runtime),
        };
        self.running.insert(id, running);
    }

    fn founders(&self) -> BTreeMap<u64, Member> {
        let member = |(id, address): (&u64, &String)| {
            let (address, disk_id) = (address.clone(), 10 + id);
            (*id, Member { address, disk_id })
        };
        self.members.iter().map(member).collect()
    }

    pub(super) fn at(&self, id: u64) -> Handle {
        self.running[&id].handle.clone()
    }

    pub(super) async fn leader(&self) -> u64 {
        let (_, first) = self.running.iter().next().expect("one runs");
        until(&first.handle, |status| status.has_leader())
            .await
            .leader_id
    }

    async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        let mut ids = self.running.keys().copied();
        ids.find(|id| *id != leader).expect("another runs")
    }

    /// Ends a replica without a shutdown, as a killed process does.
    pub(super) fn kill(&mut self, id: u64) {
        let runtime = self.running.remove(&id).expect("it runs").runtime.take();
        // Until its workers have stopped, the replica still answers. An async thread cannot wait
        // for them.
        let stopping = std::thread::spawn(|| runtime.expect("it runs").shutdown_timeout(PATIENCE));
        stopping.join().expect("stops");
    }

    async fn stop(&mut self, id: u64) {
        let stopped = self.running.remove(&id).expect("it runs");
        stopped.handle.shutdown().await;
    }
}

async fn eventually<T, E: std::fmt::Debug, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
) -> T {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_through_any_replica_can_be_read_there() {
    let cluster = Cluster::start(&[]).await;
    for id in 1..=3 {
        let handle = cluster.at(id);
        let command = register("catalog", &format!("i{id}"));
        let outcome = handle.propose(command).await;
        assert!(
            matches!(outcome, Ok(Outcome::Registered { .. })),
            "{outcome:?}"
        );
        assert_eq!(instances(&handle), id as usize);
        let planned = handle.dry_run(register("catalog", "i9")).await;
        assert!(matches!(planned, Ok(Outcome::Registered { .. })));
    }
    for id in 1..=3 {
        let handle = cluster.at(id);
        until(&handle, |status| status.caught_up).await;
        handle.read_barrier().await.expect("there is a quorum");
        assert_eq!(instances(&handle), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_succeed_after_the_leader_is_killed() {
    let mut cluster = Cluster::start(&[]).await;
    let leader = cluster.leader().await;
    cluster
        .at(leader)
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied");
    cluster.kill(leader);
    let survivor = cluster.at(cluster.follower().await);
    // The result of a write that was sent to the dead leader may be unknown. The next write finds
    // the new leader.
    eventually(|| survivor.propose(register("catalog", "i2"))).await;
    assert_eq!(instances(&survivor), 2);
    // The dead replica starts again and catches up.
    cluster.run(leader).await;
    let back = cluster.at(leader);
    until(&back, |status| status.caught_up).await;
    back.read_barrier().await.expect("there is a quorum");
    assert_eq!(instances(&back), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_transfers_leadership_first() {
    let mut cluster = Cluster::start(&[]).await;
    let leader = cluster.leader().await;
    let handle = cluster.at(leader);
    handle
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied");
    let term = handle.status().borrow().term;
    let survivor = cluster.at(cluster.follower().await);
    cluster.stop(leader).await;
    let status = until(&survivor, |status| {
        status.has_leader() && status.leader_id != leader
    })
    .await;
    // There was exactly one election.
    assert_eq!(status.term, term + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_without_a_quorum_name_the_reachable_replicas() {
    let mut cluster = Cluster::start(&[]).await;
    let leader = cluster.leader().await;
    cluster
        .at(leader)
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied");
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &followers {
        cluster.kill(*id);
    }
    let alone = cluster.at(leader);
    until(&alone, |status| !status.has_leader()).await;
    for error in [
        alone.propose(register("catalog", "i2")).await.err(),
        alone.read_barrier().await.err(),
    ] {
        let Some(ProposeError::Unavailable { reason }) = error else {
            panic!("{error:?}");
        };
        let silent = format!("replicas {}, {} do not answer", followers[0], followers[1]);
        assert_eq!(reason, silent);
    }
    // The applied registry can still be read.
    assert_eq!(instances(&alone), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_starts_late_gets_a_snapshot() {
    let mut cluster = Cluster::start(&[3]).await;
    let handle = cluster.at(1);
    for number in 0..60 {
        let command = register("catalog", &format!("i{number}"));
        eventually(|| handle.propose(command.clone())).await;
    }
    cluster.run(3).await;
    let late = cluster.at(3);
    until(&late, |status| status.caught_up).await;
    assert_eq!(instances(&late), 60);
    let restored: Vec<ListenerCall> = cluster.running[&3]
        .recorder
        .told()
        .into_iter()
        .filter(|told| matches!(told, ListenerCall::Restored { .. }))
        .collect();
    assert_eq!(restored.len(), 2, "{restored:?}");
    assert!(
        until(&late, |status| status.snapshot_index > 20)
            .await
            .caught_up
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn message_for_another_replica_cluster_or_disk_is_refused() {
    let cluster = Cluster::start(&[]).await;
    let handle = cluster.at(1);
    let request = || RaftRequest {
        to_replica: 1,
        to_disk: 11,
        cluster_id: handle.cluster_id(),
        from_replica: 2,
        from_disk: 12,
        from_address: cluster.members[&2].clone(),
        messages: Vec::new(),
    };
    assert_eq!(handle.step(request()), Ok(()));
    let refusals = [
        (
            RaftRequest {
                cluster_id: 9,
                ..request()
            },
            "0000000000000009",
        ),
        (
            RaftRequest {
                to_replica: 2,
                ..request()
            },
            "for replica 2",
        ),
        (
            RaftRequest {
                to_disk: 99,
                ..request()
            },
            "trimtab cluster readmit 1",
        ),
    ];
    for (wrong, word) in refusals {
        let error = handle.step(wrong).expect_err("must be refused").to_string();
        assert!(error.contains(word), "{error}");
    }
}
