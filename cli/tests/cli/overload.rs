//! Tests admission control on a replica with a low memory limit.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::block_in_place;
use tokio::time::sleep;
use tokio_stream::StreamExt as _;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use trimtab_proto::internal::v1::IdentifyRequest;
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::{
    AcksRequest, Instance, KeepaliveRequest, LeaseRef, RegisterRequest, WatchRequest,
};
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::CommandOutput;
use trimtab_tests::registry::Registry;
use trimtab_tests::watch_stream::Watch;
use trimtab_tls::Expected;
use trimtab_tls::connect::Connector;

use crate::process::TRIMTAB;

/// A TLS replica that also accepts plaintext, to make its metrics easy to scrape.
struct Replica {
    registry: Registry,
}

impl Replica {
    fn start(memory_mib: usize) -> Replica {
        let flags = ["--allow-plaintext", &format!("--memory-limit={memory_mib}")];
        let harness = Harness::replicas(1).tls().ports(&["xds", "http"]);
        Replica {
            registry: harness.flags(&flags).spawn(TRIMTAB),
        }
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::from_shared(format!("http://{}", self.registry.address(1))).unwrap()
    }

    fn connector(&self, role: &str) -> Connector {
        let credentials = self.registry.certificates().credentials(role);
        Connector::new(credentials, Expected::HostName, false)
    }

    /// Returns a channel with its own connection, authenticated as `role`.
    fn channel(&self, role: &str) -> Channel {
        let connector = self.connector(role);
        self.endpoint().connect_with_connector_lazy(connector)
    }

    /// Connects a caller and waits for its first update for `catalog`.
    async fn caller(&self, role: &str, id: &str) -> Watch {
        let (mut watch, _) = Watch::open_with(DiscoveryClient::new(self.channel(role)), id).await;
        watch.subscribe("catalog", None).await;
        watch.next().await;
        watch
    }

    fn run_as_operator(&self, arguments: &[&str]) -> CommandOutput {
        block_in_place(|| self.registry.run(arguments))
    }

    /// Returns a memory field from the replica's `/proc/PID/status`, in MiB.
    fn memory(&self, key: &str) -> usize {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.registry.process(1).id()))
                .unwrap();
        let mut words = status.split_whitespace().skip_while(|word| *word != key);
        words.nth(1).unwrap().parse::<usize>().unwrap() >> 10
    }

    fn metrics(&self) -> String {
        let mut stream = std::net::TcpStream::connect(self.registry.port(1, "http")).unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(request).unwrap();
        let mut metrics = String::new();
        stream.read_to_string(&mut metrics).unwrap();
        metrics
    }

    fn assert_counted(&self, reason: &str) {
        let (metrics, name) = (
            self.metrics(),
            format!("rejections_total{{reason=\"{reason}\"}}"),
        );
        assert!(metrics.contains(&name), "no {name} in\n{metrics}");
    }

    /// Registers an instance of `catalog`.
    async fn register(&self, group: &str, port: u16) -> LeaseRef {
        // Retry, because flood connections still in the accept queue can evict this handshake.
        let attempt = async || {
            let mut client = RegistrationClient::new(self.channel("service/catalog"));
            client.register(instance("catalog", group, port)).await
        };
        let registered = eventually("the registration", attempt, Result::is_ok).await;
        LeaseRef {
            service: "catalog".to_owned(),
            instance_id: port.to_string(),
            lease: registered.unwrap().into_inner().lease,
        }
    }

    /// Registers instances with large metadata until the replica uses more than `memory_mib`.
    async fn fill_to(&self, memory_mib: usize) {
        let client = RegistrationClient::new(self.channel("operator/ann"));
        for batch in 1..200 {
            if self.memory("RssAnon:") > memory_mib {
                return;
            }
            let requests = (batch * 200..(batch + 1) * 200).map(|port| {
                let mut request = instance(&format!("large-{batch}"), "v1", port);
                // Make each value unique, because the registry deduplicates them.
                let pairs = (0..8).map(|key| (key.to_string(), format!("{key}{port:0499}")));
                request.instance.as_mut().unwrap().metadata = pairs.collect();
                request
            });
            let register = |request: RegisterRequest| {
                let mut client = client.clone();
                async move {
                    client.register(request).await.unwrap();
                }
            };
            futures_util::StreamExt::for_each_concurrent(
                tokio_stream::iter(requests),
                32,
                register,
            )
            .await;
        }
        panic!("failed to reach the target memory usage");
    }
}

/// Returns a registration whose lease outlasts the test.
fn instance(service: &str, group: &str, port: u16) -> RegisterRequest {
    RegisterRequest {
        service: service.to_owned(),
        instance: Some(Instance {
            id: port.to_string(),
            group: group.to_owned(),
            address: format!("127.0.0.1:{port}"),
            ..Instance::default()
        }),
        ttl: Some(Duration::from_secs(600).try_into().unwrap()),
        ..RegisterRequest::default()
    }
}

/// Opens a watch stream and immediately closes it.
async fn try_watch(channel: Channel) -> Result<(), Status> {
    let requests = tokio_stream::empty::<WatchRequest>();
    DiscoveryClient::new(channel)
        .watch(requests)
        .await
        .map(drop)
}

/// Returns the first 64,000 bytes of a 65,000-byte ClientHello, split into four TLS records.
fn unfinished_client_hello() -> Vec<u8> {
    let mut message = vec![0; 64_000];
    message[..4].copy_from_slice(&[1, 0, 0xfd, 0xe8]);
    let record = |part: &[u8]| [&[0x16, 3, 1, 0x3e, 0x80], part].concat();
    message.chunks(16_000).flat_map(record).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_handshakes_neither_exceed_the_memory_limit_nor_disconnect_a_caller() {
    const LIMIT_MIB: usize = 128;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    let replica = Replica::start(LIMIT_MIB);
    let mut caller = replica.caller("service/cart", "cart-1").await;
    let before = replica.memory("VmHWM:");

    // Half of the clients exceed the handshake size limit, and the rest stay below it.
    let (hello, mut flood) = (unfinished_client_hello(), Vec::new());
    let (all, half) = (&hello[..], &hello[..hello.len() / 2]);
    let (main, xds) = (
        &*replica.registry.address(1),
        replica.registry.port(1, "xds"),
    );
    let clients = [(main, all), (main, half), (xds, all), (xds, half)];
    for (port, hello) in clients.repeat(750) {
        let connect = async || TcpStream::connect(port).await.ok();
        let mut socket = eventually("the port", connect, Option::is_some)
            .await
            .unwrap();
        // The replica may have closed the connection already.
        let _ = socket.write_all(hello).await;
        flood.push(socket);
    }

    replica.register("v1", 1).await;
    caller.next_view().await;
    let growth = replica.memory("VmHWM:") - before;
    assert!(growth < LIMIT_MIB / 2, "{growth} MiB");
    replica.assert_counted("handshake_evicted");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_near_its_memory_limit_rejects_only_new_callers() {
    let replica = Replica::start(64);
    let lease = replica.register("v1", 1).await;
    replica.register("v2", 2).await;
    let mut old_caller = replica.caller("service/cart", "cart-1").await;
    // Overshoot the limit, because some of the memory is freed afterward.
    replica.fill_to(100).await;

    let new_caller = replica.channel("service/cart");
    let try_again = async || try_watch(new_caller.clone()).await;
    let rejected = eventually("a rejection", try_again, Result::is_err).await;
    assert_eq!(rejected.unwrap_err().code(), Code::ResourceExhausted);
    let plaintext = replica.endpoint().connect_lazy();
    try_watch(plaintext).await.unwrap_err();
    replica.assert_counted("overload");
    assert!(replica.metrics().contains("alarms{kind=\"overloaded\""));
    let status = replica.run_as_operator(&["cluster", "status"]);
    assert!(
        status.stdout.contains("is near its memory limit"),
        "{}",
        status.stdout
    );

    // Operators, peers and instances can still open new connections.
    try_watch(replica.channel("operator/ann")).await.unwrap();
    let mut peer = PeerClient::new(replica.channel("replica/2"));
    let identify = IdentifyRequest {
        replica_id: 2,
        disk_id: 2,
    };
    peer.identify(identify).await.unwrap();
    let keepalive = KeepaliveRequest {
        leases: vec![lease],
        ..KeepaliveRequest::default()
    };
    let keepalives = tokio_stream::once(keepalive).chain(tokio_stream::pending());
    let mut instance = RegistrationClient::new(replica.channel("service/catalog"));
    let mut responses = instance.keepalive(keepalives).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().lost, []);

    // The existing caller acks the change, but the rejected caller can't, so `--wait` must fail.
    let retries = AbortOnDropHandle::new(tokio::spawn(async move {
        while try_watch(new_caller.clone()).await.is_err() {
            sleep(Duration::from_millis(200)).await;
        }
    }));
    let switch = ["switch", "catalog", "v2"];
    let switched = replica.run_as_operator(&switch);
    assert_eq!(switched.code, Some(0), "{}", switched.stderr);
    let (update, _) = old_caller.next_view().await;
    old_caller.ack("catalog", update.revision).await;
    let wait = |timeout| [&switch[..], &["--wait", "--timeout", timeout]].concat();
    let waited = replica.run_as_operator(&wait("2s"));
    assert_ne!(waited.code, Some(0), "{}", waited.stdout);
    drop(retries);
    let waited = replica.run_as_operator(&wait("60s"));
    assert_eq!(waited.code, Some(0), "{}", waited.stderr);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_quota_applies_per_identity_across_connections() {
    let replica = Replica::start(64);
    let mut caller = replica.caller("service/cart", "cart-1").await;
    // A zero window stops the replica from sending, so the leaked streams use no CPU.
    let stalled = replica.endpoint().initial_stream_window_size(0);
    let leaking = stalled.connect_with_connector_lazy(replica.connector("service/cart"));
    let request = AcksRequest {
        services: vec!["catalog".to_owned()],
        revision: u64::MAX,
    };
    let (mut client, mut leaked) = (RoutingClient::new(leaking), Vec::new());
    while let Ok(stream) = client.acks(request.clone()).await {
        leaked.push(stream);
        assert!(leaked.len() < 1_000, "the quota was never enforced");
    }
    let acks_of = async |role| {
        RoutingClient::new(replica.channel(role))
            .acks(request.clone())
            .await
    };
    let rejected = acks_of("service/cart").await.unwrap_err();
    assert!(
        rejected.message().contains("subscriptions per identity"),
        "{rejected}"
    );
    replica.assert_counted("subscription_quota");
    acks_of("service/web").await.unwrap();

    // The remaining quota is less than one ack stream's worth, so these subscriptions exhaust it.
    for number in 0..56 {
        caller.subscribe(&format!("s{number}"), None).await;
    }
    let rejected = eventually(
        "a rejection",
        async || caller.next_result().await,
        Result::is_err,
    )
    .await;
    assert_eq!(rejected.unwrap_err().code(), Code::ResourceExhausted);
}
