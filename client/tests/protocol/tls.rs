//! TLS between callers and instances: authentication, revocation and certificate rotation.

use std::future::pending;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use axum::Router;
use http::StatusCode;
use tokio::io::{AsyncReadExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tonic::{Request, Response, Status, transport};
use trimtab_client::incoming::Caller;
use trimtab_client::{Client, Error, InstanceBuilder};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_proto::v1 as wire;
use trimtab_tests::address::unused_address;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually, until};
use trimtab_tests::instance::Instance;
use trimtab_tests::server::Server;
use trimtab_tests::traffic::{Traffic, get};
use trimtab_tls::accept::{AcceptOptions, accept};
use trimtab_tls::connect::connect;
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::{Credentials, Expected};
use wire::GroupState::Active;

use crate::registry::{Registry, ready, view};

/// A TLS instance that echoes the caller's identity in the response's `title`.
struct SecureInstance {
    server: Server,
    requests: Arc<AtomicU64>,
}

struct Service(Arc<AtomicU64>);

#[tonic::async_trait]
impl Catalog for Service {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        self.0.fetch_add(1, Ordering::SeqCst);
        let caller = request.extensions().get::<Caller>();
        Ok(Response::new(GetItemResponse {
            title: caller.and_then(Caller::identity).unwrap().to_owned(),
            ..GetItemResponse::default()
        }))
    }
}

impl SecureInstance {
    /// Starts an instance that uses `client`'s certificate.
    fn start(client: &Client, address: &str) -> Self {
        Self::start_with(client.instance("catalog"), address)
    }

    /// Starts an instance without registering it, so that a test's own registration can outlive it.
    fn start_with(instance: InstanceBuilder, address: &str) -> Self {
        let requests = Arc::new(AtomicU64::new(0));
        let service = CatalogServer::new(Service(Arc::clone(&requests)));
        let instance = instance.register(false).tls(true).shutdown_on(pending());
        let server = Server::with_listener(address, |listener| {
            let server = transport::Server::builder().add_service(service);
            instance
                .listener(listener)
                .unwrap()
                .serve(|incoming, stop| {
                    server.serve_with_incoming_shutdown(incoming.with_callers(), stop)
                })
        });
        Self { server, requests }
    }

    fn requests(&self) -> u64 {
        self.requests.load(Ordering::SeqCst)
    }
}

pub fn client(cluster: &Cluster, role: &str) -> Client {
    let client = Client::builder().tls_dir(cluster.certificates().dir_for(role));
    client.endpoints(&cluster.endpoints()).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_registered_identity_receives_traffic() {
    let cluster = Cluster::start_secure(1).await;
    let [catalog, thief, cart] =
        ["service/catalog", "service/thief", "service/cart"].map(|role| client(&cluster, role));
    let mut instance = SecureInstance::start(&catalog, &unused_address().to_string());
    let address = instance.server.address();
    let _registration = catalog
        .register("catalog", "v1", &address)
        .tls(true)
        .start()
        .await;
    let requests = CatalogClient::new(cart.service("catalog").connect().await.unwrap());
    let response = get(&requests, 1).await.unwrap();
    assert_eq!(response.title, "spiffe://trimtab/service/cart");

    instance.server.kill();
    let stolen = SecureInstance::start(&thief, &address);
    let both = "belongs to spiffe://trimtab/service/thief, not to spiffe://trimtab/service/catalog";
    eventually(
        "an error with both identities",
        async || get(&requests, 1).await.unwrap_err().message().to_owned(),
        |message| message.contains(both),
    )
    .await;
    assert_eq!(stolen.requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn early_response_to_an_upload_is_delivered() {
    let cluster = Cluster::start_secure(1).await;
    let instance = client(&cluster, "service/catalog").instance("catalog");
    let instance = instance.group("v1").tls(true).shutdown_on(pending());
    let instance = instance.bind(unused_address()).await.unwrap();
    let app = Router::new().fallback(StatusCode::UNAUTHORIZED);
    tokio::spawn(instance.serve(|incoming, _| axum::serve(incoming, app)));

    let cart = client(&cluster, "service/cart");
    let catalog = cart.service("catalog").wait_for_ready(true);
    let http = cart.http().service(catalog).build_reqwest().unwrap();
    for _ in 0..30 {
        let upload = http.post("http://catalog.trimtab/").body(vec![0; 16 << 20]);
        let response = timeout(WAIT_TIMEOUT, upload.send()).await.unwrap();
        assert_eq!(response.unwrap().status(), StatusCode::UNAUTHORIZED);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_cannot_register_an_instance_that_serves_tls() {
    let cluster = Cluster::start_secure(1).await;
    let operator = client(&cluster, "operator/ann");
    let instance = operator.register("catalog", "v1", "127.0.0.1:1");
    let rejected = instance.clone().tls(true).start().await.unwrap_err();
    assert!(matches!(rejected, Error::PermissionDenied(_)), "{rejected}");
    let next = "trimtab cert issue service/catalog";
    assert!(rejected.to_string().contains(next), "{rejected}");
    instance.start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_without_certificate_is_told_what_to_set() {
    let certificates = Certificates::default();
    let owner = Client::builder().tls_dir(certificates.dir_for("service/catalog"));
    let instance = SecureInstance::start(
        &owner.endpoints("127.0.0.1:1").build().unwrap(),
        &unused_address().to_string(),
    );
    let listed = wire::Instance {
        id: "a".to_owned(),
        group: "v1".to_owned(),
        address: instance.server.address(),
        status: wire::InstanceStatus::Ready.into(),
        tls_identity: "spiffe://trimtab/service/catalog".to_owned(),
        ..wire::Instance::default()
    };
    let registry = Registry::start();
    let view = view(10, &[("v1", 10_000)], &[("v1", Active)], vec![listed]);
    registry.state.publish(view);
    let client = Client::new(&registry.endpoint()).unwrap();
    let requests = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    let failed = get(&requests, 1).await.unwrap_err();
    assert!(failed.message().contains("set TRIMTAB_TLS"), "{failed}");
}

#[tokio::test]
async fn unregistered_instance_with_a_certificate_does_not_serve_plaintext_by_default() {
    let certificates = Certificates::default();
    let client = Client::builder()
        .tls_dir(certificates.dir_for("service/catalog"))
        .build()
        .unwrap();
    let error = client
        .instance("catalog")
        .register(false)
        .bind(unused_address())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("TRIMTAB_SERVES_TLS"), "{error}");
}

/// Returns whether a TLS handshake with `instance` succeeds using the certificate in `directory`.
async fn accepts(instance: &SecureInstance, directory: &Path) -> bool {
    let credentials = Credentials::load(directory, GRACE_MAX).unwrap();
    let stream = TcpStream::connect(instance.server.address()).await.unwrap();
    let connected = connect(stream, "127.0.0.1", &credentials, Expected::HostName);
    connected.await.is_ok()
}

/// Rotates the registry, an instance and a caller to a new CA: trust both CAs, reissue the
/// certificates, then drop the old CA. Adding an instance after each step forces a new handshake.
#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_drops_no_requests() {
    let cluster = Cluster::start_secure(1).await;
    let (before, after) = (cluster.certificates(), Certificates::default());
    let roles = ["replica/1", "service/catalog", "service/cart"];
    let [_, catalog, cart] = roles.map(|role| client(&cluster, role));
    let start = async || {
        let instance = SecureInstance::start(&catalog, &unused_address().to_string());
        let registration = catalog
            .register("catalog", "v1", instance.server.address())
            .tls(true);
        (instance, registration.start().await.unwrap())
    };
    let first = start().await;
    let requests = CatalogClient::new(cart.service("catalog").connect().await.unwrap());
    let traffic = Traffic::start(&requests, 4);

    let both = [before, &after];
    let day = Duration::from_secs(86_400);
    // Both clients trust both CAs, so a failed handshake means that the instance rejected them.
    let (old, new) = (
        before.dir_for("operator/old"),
        after.dir_for("operator/new"),
    );
    Certificates::trust(&old, &both);
    Certificates::trust(&new, &both);
    assert!(accepts(&first.0, &old).await && !accepts(&first.0, &new).await);

    let mut running = Vec::new();
    for step in 1..=3 {
        for role in roles {
            let directory = before.dir_for(role);
            match step {
                1 => Certificates::trust(&directory, &both),
                2 => {
                    after.issue(role, SystemTime::now(), day, &directory);
                    Certificates::trust(&directory, &both);
                }
                _ => Certificates::trust(&directory, &[&after]),
            }
        }
        eventually(
            "the instance uses the new files",
            async || match step {
                1 => accepts(&first.0, &new).await,
                // This client trusts only the new CA.
                2 => accepts(&first.0, &after.dir_for("reader")).await,
                _ => !accepts(&first.0, &old).await,
            },
            |is_done| *is_done,
        )
        .await;
        let next = start().await;
        until("the new instance gets calls", || next.0.requests() > 10).await;
        running.push(next);
    }
    traffic.stop_and_assert_no_failures().await;
}

/// A proxy in front of the instance terminates TLS with a certificate from the service's own CA.
#[tokio::test(flavor = "multi_thread")]
async fn service_with_a_custom_ca_is_verified_by_hostname() {
    let registry = Registry::start();
    let instances = Instance::start_group("v1", 1);
    let own = Certificates::default();
    let credentials = own.credentials("service/catalog");
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let mut listed = ready(&instances);
    let plain = std::mem::replace(
        &mut listed[0].address,
        listener.local_addr().unwrap().to_string(),
    );
    tokio::spawn(async move {
        let options = AcceptOptions {
            protocols: &["h2"],
            allow_anonymous: true,
            allow_plaintext: false,
        };
        while let Ok((stream, _)) = listener.accept().await {
            let (credentials, plain) = (credentials.clone(), plain.clone());
            tokio::spawn(async move {
                let (mut tls, certificate) = accept(stream, &credentials, options).await.ok()?;
                assert_eq!(certificate, None);
                let mut plain = TcpStream::connect(plain).await.ok()?;
                copy_bidirectional(&mut tls, &mut plain).await.ok()
            });
        }
    });
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], listed));
    let client = Client::new(&registry.endpoint()).unwrap();
    let ca = own.dir_for("service/catalog").join("ca.crt");
    let service = |name| client.service("catalog").tls_ca(&ca, name);
    let requests = CatalogClient::new(service("localhost").connect().await.unwrap());
    get(&requests, 1).await.unwrap();

    let requests = CatalogClient::new(service("catalog.corp").connect().await.unwrap());
    let failed = get(&requests, 1).await.unwrap_err();
    assert!(failed.message().contains("catalog.corp"), "{failed}");
    let missing = client.service("catalog").tls_ca("/none.pem", "localhost");
    let rejected = missing.connect().await.unwrap_err();
    assert!(rejected.to_string().contains("/none.pem"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_instance_is_skipped_when_an_identity_is_required() {
    let cluster = Cluster::start_secure(1).await;
    let [operator, cart] = ["operator/ann", "service/cart"].map(|role| client(&cluster, role));
    let instance = Instance::start("v1", "a");
    let registration = operator.register("catalog", "v1", instance.address());
    let _registration = registration.start().await.unwrap();
    let strict = cart
        .service("catalog")
        .identity("spiffe://trimtab/service/catalog");
    let requests = CatalogClient::new(strict.connect().await.unwrap());
    get(&requests, 1).await.unwrap_err();
    assert_eq!(instance.requests(), 0);
    let requests = CatalogClient::new(cart.service("catalog").connect().await.unwrap());
    get(&requests, 1).await.unwrap();
}

/// The caller bypasses the registry, so the instance has to enforce the revocation itself.
#[tokio::test(flavor = "multi_thread")]
async fn instance_rejects_and_disconnects_a_revoked_caller() {
    let cluster = Cluster::start_secure(1).await;
    let catalog = client(&cluster, "service/catalog");
    let instance = SecureInstance::start(&catalog, &unused_address().to_string());
    let registration = catalog
        .register("catalog", "v1", instance.server.address())
        .tls(true);
    let registration = registration.ttl(Duration::from_secs(3)).start();
    let _registration = registration.await.unwrap();
    let cart = cluster.certificates().dir_for("service/cart");
    let credentials = Credentials::load(&cart, GRACE_MAX).unwrap();
    let stream = TcpStream::connect(instance.server.address()).await.unwrap();
    let connected = connect(stream, "127.0.0.1", &credentials, Expected::HostName);
    let mut open = connected.await.unwrap();

    let operator = cluster.operator();
    let revoked = operator
        .revoke("spiffe://trimtab/service/cart", false)
        .await;
    assert!(revoked.unwrap().changed);
    eventually(
        "the caller is refused",
        async || accepts(&instance, &cart).await,
        |is_accepted| !is_accepted,
    )
    .await;
    // The existing connection must be closed even though it's idle.
    let ended = timeout(WAIT_TIMEOUT, open.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the connection stays open");
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_enforces_its_caller_allowlist() {
    let certificates = Certificates::default();
    let owner = Client::builder().tls_dir(certificates.dir_for("service/catalog"));
    let owner = owner.endpoints("127.0.0.1:1").build().unwrap();
    let only_cart = owner
        .instance("catalog")
        .allow(|caller| caller == "spiffe://trimtab/service/cart");
    let instance = SecureInstance::start_with(only_cart, &unused_address().to_string());
    assert!(accepts(&instance, &certificates.dir_for("service/cart")).await);
    assert!(!accepts(&instance, &certificates.dir_for("reader")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_pending_handshake_is_closed_at_the_limit() {
    let certificates = Certificates::default();
    let owner = Client::builder().tls_dir(certificates.dir_for("service/catalog"));
    let instance = SecureInstance::start(
        &owner.endpoints("127.0.0.1:1").build().unwrap(),
        &unused_address().to_string(),
    );
    let mut idle = Vec::new();
    for _ in 0..=256 {
        let connected = TcpStream::connect(instance.server.address()).await;
        idle.push(connected.unwrap());
    }
    assert_eq!(idle[0].read(&mut [0]).await.unwrap_or(0), 0);
    let still_open = idle[256].try_read(&mut [0]).unwrap_err();
    assert_eq!(still_open.kind(), ErrorKind::WouldBlock);
}
