//! An in-process registry cluster, created by [`Harness`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;
use trimtab_admin::AdminClient;
use trimtab_client::registry::Replicas;
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::{
    Instance, RegisterRequest, RegisterResponse, ReplicaRole, ReplicaStatus, StatusRequest,
};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::config::Config;
use trimtab_server::node::Node;
use trimtab_tls::connect::{ConnectError, Connector, connect};
use trimtab_tls::{Credentials, Expected, RoleMapping};

use crate::address::unused_address;
use crate::certificates::Certificates;
use crate::eventually::eventually;
use crate::harness::{self, Harness};

/// The role that [`Cluster::operator`] authenticates as.
const OPERATOR: &str = "operator/ann";

/// Timeout for admin requests, since the default is too short for a busy machine. Tests that expect
/// a request to time out have to wait this long.
const DEADLINE: Duration = Duration::from_secs(20);

/// Derives a placeholder loopback address from an instance ID. Nothing listens on it.
pub fn address_of(instance: &str) -> String {
    let hash = |sum: u32, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
    let host = instance.bytes().fold(0, hash) & 0x00ff_ffff;
    format!("{}:1", Ipv4Addr::from(0x7f00_0000 | host))
}

/// An in-process registry whose replicas can be stopped and restarted.
#[derive(Debug)]
pub struct Cluster {
    running: BTreeMap<u64, Node>,
    harness: Harness,
}

impl Cluster {
    /// Starts `size` replicas with default [`Harness`] settings and waits until they're ready.
    ///
    /// # Panics
    ///
    /// Panics if a replica fails to start.
    pub async fn start(size: u64) -> Cluster {
        Harness::replicas(size).start().await
    }

    /// Like [`Cluster::start`], but with mTLS. [`Cluster::operator`] uses an operator certificate.
    ///
    /// # Panics
    ///
    /// Panics if a replica fails to start.
    pub async fn start_secure(size: u64) -> Cluster {
        Harness::replicas(size).tls().start().await
    }

    pub(crate) async fn new(harness: Harness) -> Cluster {
        let running = BTreeMap::new();
        let mut cluster = Cluster { running, harness };
        let ids = cluster.harness.addresses.keys();
        // Replicas wait for each other during bootstrap, so they must start concurrently.
        let starting = ids.map(|&id| {
            let mut config = cluster.config(id);
            if config.members.len() == 1 {
                // Port 0 skips the wait for members of a previous cluster.
                config
                    .members
                    .insert(ReplicaId(id), "127.0.0.1:0".to_owned());
            }
            async move { (id, Node::start(config).await.expect("the replica starts")) }
        });
        cluster.running = join_all(starting).await.into_iter().collect();
        cluster.wait_until_all_ready().await;
        cluster
    }

    fn config(&self, id: u64) -> Config {
        let mut arguments = self.harness.arguments(id);
        arguments.push(format!("--listen={}", self.address(id)));
        arguments.push(format!("--xds={}", unused_address()));
        if self.harness.certificates.is_some() {
            arguments.push(format!("--audit-log={}", self.audit_file(id).display()));
        }
        let addresses = self.harness.addresses.iter();
        Config {
            members: addresses
                .map(|(id, at)| (ReplicaId(*id), at.to_string()))
                .collect(),
            ..harness::config(arguments)
        }
    }

    /// Returns a replica's data directory.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.harness.data_dir(id)
    }

    /// Returns the path to a replica's audit log, which is only enabled with TLS.
    pub fn audit_file(&self, id: u64) -> PathBuf {
        self.harness.directory.join(format!("audit-{id}.json"))
    }

    /// Shuts a replica down gracefully, as SIGTERM would.
    ///
    /// # Panics
    ///
    /// Panics if the replica isn't running.
    pub async fn stop(&mut self, id: u64) {
        let node = self.running.remove(&id).expect("the replica runs");
        node.shutdown().await;
    }

    /// Deletes a stopped replica's data.
    ///
    /// # Panics
    ///
    /// Panics if the replica is running or its directory can't be removed.
    pub fn destroy(&self, id: u64) {
        assert!(!self.running.contains_key(&id), "the replica still runs");
        std::fs::remove_dir_all(self.data_dir(id)).expect("removed");
    }

    /// Reserves an address for a replica that will be started later.
    ///
    /// # Panics
    ///
    /// Panics if no address is available.
    pub fn reserve(&mut self, id: u64) -> SocketAddr {
        let address = unused_address();
        self.harness.addresses.insert(id, address);
        address
    }

    /// Starts an empty replica, adds it as a learner and waits until it's ready.
    ///
    /// # Panics
    ///
    /// Panics if the cluster rejects the replica or it has no address (see [`Cluster::reserve`]).
    pub async fn join(&mut self, id: u64) {
        let config = self.join_config(id);
        let starting = tokio::spawn(Node::start(config));
        let operator = self.operator();
        let address = self.address(id).to_string();
        let added = eventually(
            "the new replica to join the cluster",
            async || {
                operator
                    .add_replica(&address)
                    .await
                    .map_err(|e| e.to_string())
            },
            Result::is_ok,
        )
        .await;
        assert_eq!(added.map(|added| added.id), Ok(id));
        let node = starting
            .await
            .expect("no panic")
            .expect("the replica starts");
        node.ready().await.expect("the replica serves");
        self.running.insert(id, node);
    }

    /// Returns the configuration for a replica that joins the running cluster.
    pub fn join_config(&self, id: u64) -> Config {
        let mut config = self.config(id);
        config.members.retain(|member, _| *member == ReplicaId(id));
        let others = self.running.keys();
        config.join = others
            .map(|id| self.harness.addresses[id].to_string())
            .collect();
        config
    }

    /// Returns the configuration for one of the cluster's initial members.
    pub fn initial_member_config(&self, id: u64) -> Config {
        self.config(id)
    }

    /// Waits for a replica to exit on its own, and returns the reason.
    ///
    /// # Panics
    ///
    /// Panics if the replica isn't running.
    pub async fn wait_for_exit(&mut self, id: u64) -> String {
        let node = self.running.remove(&id).expect("the replica runs");
        let reason = node.failed().await.to_string();
        node.shutdown().await;
        reason
    }

    /// Restarts a stopped replica with the same address and data directory.
    ///
    /// # Panics
    ///
    /// Panics if the replica fails to start.
    pub async fn restart(&mut self, id: u64) {
        // A child forked by another test may hold a copy of the old listener until its `exec`.
        let is_closed = async || {
            TcpStream::connect(self.harness.addresses[&id])
                .await
                .is_err()
        };
        eventually("the old listener to close", is_closed, |is_closed| {
            *is_closed
        })
        .await;
        let node = Node::start(self.config(id)).await;
        self.running.insert(id, node.expect("the replica starts"));
    }

    /// Waits until every running replica is ready.
    ///
    /// # Panics
    ///
    /// Panics if a replica has failed.
    pub async fn wait_until_all_ready(&self) {
        for node in self.running.values() {
            node.ready().await.expect("the replica serves");
        }
    }

    /// Returns the IDs of the running replicas.
    pub fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Returns an `--endpoints` value listing all replicas, including stopped ones.
    pub fn endpoints(&self) -> String {
        self.harness.endpoints_for(self.harness.addresses.keys())
    }

    /// Returns a replica's address.
    pub fn address(&self, id: u64) -> SocketAddr {
        self.harness.addresses[&id]
    }

    /// Returns an admin client that uses any available replica.
    pub fn operator(&self) -> AdminClient {
        AdminClient::new(self.replicas(&self.endpoints())).with_timeout(DEADLINE)
    }

    fn replicas(&self, endpoints: &str) -> Replicas {
        let replicas = Replicas::parse(endpoints).expect("valid addresses");
        match &self.harness.certificates {
            Some(certificates) => replicas.with_tls(&certificates.credentials(OPERATOR)),
            None => replicas,
        }
    }

    /// Returns the cluster's certificates.
    ///
    /// # Panics
    ///
    /// Panics if TLS is disabled.
    pub fn certificates(&self) -> &Certificates {
        self.harness
            .certificates
            .as_ref()
            .expect("a cluster with TLS")
    }

    /// Returns an admin client pinned to one replica.
    pub fn operator_for(&self, id: u64) -> AdminClient {
        AdminClient::new(self.replicas(&self.address(id).to_string())).with_timeout(DEADLINE)
    }

    /// Returns a replica's xDS address, which changes on every restart.
    ///
    /// # Panics
    ///
    /// Panics if the replica isn't running.
    pub fn xds_address(&self, id: u64) -> SocketAddr {
        let address = self.running[&id].listeners().xds;
        address.expect("xDS is enabled")
    }

    /// Returns a channel to one replica, authenticated as an operator if TLS is enabled.
    pub fn channel(&self, id: u64) -> Channel {
        match &self.harness.certificates {
            Some(_) => self.channel_as(id, OPERATOR),
            None => self.endpoint(id).connect_lazy(),
        }
    }

    fn endpoint(&self, id: u64) -> Endpoint {
        Endpoint::from_shared(format!("http://{}", self.address(id))).expect("a valid address")
    }

    /// Returns a channel to one replica, authenticated as a role such as `service/catalog`.
    ///
    /// # Panics
    ///
    /// Panics if TLS is disabled.
    pub fn channel_as(&self, id: u64, role: &str) -> Channel {
        self.endpoint(id)
            .connect_with_connector_lazy(self.connector(id, role))
    }

    /// Like [`Cluster::channel_as`], but with a zero HTTP/2 stream window, which blocks the replica
    /// from sending messages.
    pub fn stalled_channel_as(&self, id: u64, role: &str) -> Channel {
        let endpoint = self.endpoint(id).initial_stream_window_size(0);
        endpoint.connect_with_connector_lazy(self.connector(id, role))
    }

    /// Like [`Cluster::channel_as`], but connects from the loopback address `source`.
    pub fn channel_from(&self, source: Ipv4Addr, id: u64, role: &str) -> Channel {
        let address = self.address(id);
        let (credentials, expected) = self.tls_settings(id, role);
        let connector = service_fn(move |_| {
            let (credentials, expected) = (credentials.clone(), expected.clone());
            async move {
                let socket = TcpSocket::new_v4()?;
                socket.bind((source, 0).into())?;
                let stream = socket.connect(address).await?;

                let host = address.ip().to_string();
                let stream = connect(stream, &host, &credentials, expected).await?;
                Ok::<_, ConnectError>(TokioIo::new(stream))
            }
        });
        self.endpoint(id).connect_with_connector_lazy(connector)
    }

    fn connector(&self, id: u64, role: &str) -> Connector {
        let (credentials, expected) = self.tls_settings(id, role);
        Connector::new(credentials, expected, false)
    }

    fn tls_settings(&self, id: u64, role: &str) -> (Credentials, Expected) {
        let credentials = self.certificates().credentials(role);
        let roles = RoleMapping::new(credentials.current().identity(), &[]);
        let expected = Expected::Replica {
            roles: roles.expect("no mappings"),
            id: Some(id),
        };
        (credentials, expected)
    }

    /// Returns a raw `Discovery` client for one replica.
    pub fn discovery(&self, id: u64) -> DiscoveryClient<Channel> {
        DiscoveryClient::new(self.channel(id))
    }

    /// Returns a raw `Registration` client for one replica.
    pub fn registration(&self, id: u64) -> RegistrationClient<Channel> {
        RegistrationClient::new(self.channel(id))
    }

    /// Sends many registrations to replica `id`, several at a time.
    ///
    /// # Panics
    ///
    /// Panics if a registration is rejected.
    pub async fn register_all(&self, id: u64, requests: Vec<RegisterRequest>) {
        let client = self.registration(id);
        let register = |request: RegisterRequest| {
            let mut client = client.clone();
            async move {
                client.register(request).await.expect("registered");
            }
        };
        stream::iter(requests)
            .for_each_concurrent(32, register)
            .await;
    }

    /// Returns a raw `Routing` client for one replica.
    pub fn routing(&self, id: u64) -> RoutingClient<Channel> {
        RoutingClient::new(self.channel(id))
    }

    /// Registers a placeholder instance through replica `id`.
    ///
    /// Nothing listens on its address, and its 10-minute lease outlasts a test without keepalives.
    ///
    /// # Panics
    ///
    /// Panics if the registration is rejected.
    pub async fn register(
        &self,
        id: u64,
        service: &str,
        group: &str,
        instance: &str,
    ) -> RegisterResponse {
        self.register_at(id, service, group, instance, &address_of(instance))
            .await
    }

    /// Like [`Cluster::register`], but with an explicit address.
    ///
    /// # Panics
    ///
    /// Panics if the registration is rejected.
    pub async fn register_at(
        &self,
        id: u64,
        service: &str,
        group: &str,
        instance: &str,
        address: &str,
    ) -> RegisterResponse {
        let request = RegisterRequest {
            service: service.to_owned(),
            instance: Some(Instance {
                id: instance.to_owned(),
                group: group.to_owned(),
                address: address.to_owned(),
                ..Instance::default()
            }),
            ttl: Some(prost_types::Duration {
                seconds: 600,
                nanos: 0,
            }),
            ..RegisterRequest::default()
        };
        let registered = self.registration(id).register(request).await;
        registered.expect("registered").into_inner()
    }

    /// Fetches the status of every replica from replica `id`.
    ///
    /// # Panics
    ///
    /// Panics if the request fails.
    pub async fn status(&self, id: u64) -> Vec<ReplicaStatus> {
        let response = ClusterClient::new(self.channel(id))
            .status(StatusRequest {})
            .await;
        response
            .expect("the status of the cluster")
            .into_inner()
            .replicas
    }

    /// Waits for a leader and returns its ID.
    ///
    /// # Panics
    ///
    /// Panics if no leader is elected in time.
    pub async fn leader(&self) -> u64 {
        let request = *self.running.keys().next().expect("a running replica");
        let is_leader = |status: &&ReplicaStatus| status.role() == ReplicaRole::Leader;
        let statuses = eventually(
            "a leader",
            async || self.status(request).await,
            |statuses| statuses.iter().any(|status| is_leader(&status)),
        )
        .await;
        let leader = statuses.iter().find(is_leader);
        leader.map_or(0, |status| status.id)
    }
}
