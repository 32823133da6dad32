//! Certificate expiration: renewal without downtime, and alarms for clients that haven't renewed.

use std::fs;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, Issuer, KeyPair, SanType, date_time_ymd};
use tonic::Code;
use trimtab_client::Client;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::watch_response::Kind;
use trimtab_proto::v1::{
    AcksRequest, AlarmKind, DeregisterRequest, GroupWeight, Instance, InstanceStatus,
    KeepaliveRequest, KnownRoute, LeaseRef, ListServicesRequest, RegisterRequest, Route,
};
use trimtab_tests::certificates::Certificates;
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;
use trimtab_tests::watch_stream::Watch;
use trimtab_tls::credentials::{CA_FILE, CERTIFICATE_FILE, GRACE_MAX, KEY_FILE, now};
use trimtab_tls::issue::replace_files;

/// Lifetime of the initial certificates. Clients reconnect 8 to 11 seconds after they're issued.
const LIFETIME: Duration = Duration::from_secs(20);
const ALL_LEFT_AFTER: Duration = Duration::from_secs(13);

const DAY: Duration = Duration::from_secs(86_400);

const CART: &str = "service/cart";

const RENEWED: [&str; 5] = [
    "replica/1",
    "replica/2",
    "replica/3",
    "operator/ann",
    "service/catalog",
];

#[tokio::test(flavor = "multi_thread")]
async fn ack_counts_only_for_the_identity_that_sent_it() {
    let cluster = Cluster::start_secure(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut callers = Vec::new();
    for role in ["service/web", "service/mallory"] {
        let client = DiscoveryClient::new(cluster.channel_as(1, role));
        let (mut caller, _) = Watch::open_with(client, "w1").await;
        caller.subscribe("catalog", None).await;
        let Kind::View(view) = caller.next().await else {
            panic!("no view");
        };
        callers.push((caller, view.revision));
    }
    let (mallory, revision) = &callers[1];
    mallory.ack("catalog", *revision).await;
    let status = eventually(
        "exactly one ack",
        async || {
            cluster
                .operator()
                .describe("catalog")
                .await
                .expect("a response")
        },
        |status| status.callers_confirmed == 1,
    )
    .await;
    assert_eq!(status.callers, 2);

    let request = AcksRequest {
        services: vec!["catalog".to_owned()],
        revision: status.route_revision,
    };
    let response = cluster.routing(1).acks(request).await.expect("acks");
    let acks = response.into_inner().message().await.expect("no error");
    let laggards = acks.expect("a response").laggards;
    let behind = laggards.iter().map(|caller| &*caller.caller_id);
    let expected = ["w1 of spiffe://trimtab/service/web"];
    assert_eq!(behind.collect::<Vec<_>>(), expected);

    let list = cluster.operator().clients(false).await.expect("a response");
    let web = list
        .clients
        .iter()
        .find(|client| client.role == "service/web");
    let web = web.expect("connected");
    assert_eq!((&*web.uses[0], web.connections), ("caller w1-name", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_causes_no_disruption_and_missed_renewal_raises_an_alarm() {
    let certificates = Certificates::default();
    let issued = SystemTime::now();
    for role in [&RENEWED[..], &[CART]].concat() {
        certificates.issue(role, issued, LIFETIME, &certificates.dir_for(role));
    }
    let cluster = Harness::replicas(3)
        .certificates(certificates)
        .start()
        .await;
    let certificates = cluster.certificates();
    let mut registrations = Vec::new();
    for service in ["catalog", "cart"] {
        let directory = certificates.dir_for(&format!("service/{service}"));
        let client = Client::builder().name(service).tls_dir(directory);
        let client = client
            .endpoints(&cluster.endpoints())
            .build()
            .expect("a client");
        let instance = client.register(service, "v1", address_of(service));
        registrations.push(instance.start().await.expect("registered"));
    }
    let operator = cluster.operator();
    let leader = cluster.leader().await;
    let before = cluster.status(leader).await;
    let lease = async |service| {
        let status = operator.describe(service).await.expect("no failed request");
        let [instance] = &status.instances[..] else {
            panic!("instances of {service}: {:?}", status.instances);
        };
        assert_eq!(
            instance.instance().status(),
            InstanceStatus::Ready,
            "{service}"
        );
        instance.lease
    };
    let leases = [lease("catalog").await, lease("cart").await];

    for role in RENEWED {
        certificates.issue(role, SystemTime::now(), DAY, &certificates.dir_for(role));
    }
    let alarms = eventually(
        "all clients to leave their first connections",
        async || {
            assert_eq!([lease("catalog").await, lease("cart").await], leases);
            let status = operator.cluster_status().await;
            status.expect("no failed request").alarms
        },
        |alarms| {
            let has_left = issued
                .elapsed()
                .is_ok_and(|elapsed| elapsed > ALL_LEFT_AFTER);
            has_left && !alarms.is_empty()
        },
    )
    .await;
    let [alarm] = &alarms[..] else {
        panic!("{alarms:?}");
    };
    assert!(
        alarm.message.contains("spiffe://trimtab/service/cart use"),
        "{alarm}"
    );
    assert!(
        alarm
            .to_string()
            .ends_with("trimtab cert issue service/cart --out DIR"),
        "{alarm}"
    );
    let overview = operator.describe_all().await.expect("no failed request");
    let severities: Vec<_> = overview
        .alarms
        .iter()
        .map(|alarm| alarm.severity())
        .collect();
    assert_eq!(severities, [trimtab_proto::v1::Severity::Critical]);

    let after = cluster.status(leader).await;
    let terms = |status: &[trimtab_proto::v1::ReplicaStatus]| -> Vec<u64> {
        status.iter().map(|replica| replica.term).collect()
    };
    assert_eq!(terms(&after), terms(&before), "there must be no election");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_is_disconnected_when_its_ca_is_no_longer_trusted() {
    let cluster = Cluster::start_secure(1).await;
    let (current, old) = (cluster.certificates(), Certificates::default());
    let replica = current.dir_for("replica/1");
    Certificates::trust(&replica, &[current, &old]);
    old.issue(
        "service/old",
        SystemTime::now(),
        DAY,
        &current.dir_for("service/old"),
    );
    Certificates::trust(&current.dir_for("service/old"), &[current, &old]);
    let mut client = DiscoveryClient::new(cluster.channel_as(1, "service/old"));
    let list = async || client.list_services(ListServicesRequest::default()).await;
    let accepted = eventually("the client to be accepted", list, Result::is_ok).await;
    accepted.expect("a list");
    let (mut leaving, _) = Watch::open_with(client, "old").await;
    let mut staying = Watch::open(&cluster, 1, "current").await;

    Certificates::trust(&replica, &[current]);
    let last = leaving.next().await;
    assert!(matches!(last, Kind::GoingAway(_)), "{last:?}");
    cluster.register(1, "catalog", "v1", "a").await;
    staying.follow("catalog", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_ca_raises_an_alarm_and_disconnects_after_the_grace_period() {
    let cluster = Cluster::start_secure(1).await;
    let certificates = cluster.certificates();
    let (replica, cart) = (
        certificates.dir_for("replica/1"),
        certificates.dir_for(CART),
    );
    let current = fs::read_to_string(replica.join(CA_FILE)).expect("read");
    let old = Issuer::new(
        CertificateParams::default(),
        KeyPair::generate().expect("a key"),
    );
    let expire_old_ca = |ago: Duration| {
        let mut root = CertificateParams::default();
        root.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(now()) - ago;
        let cas = root.self_signed(old.key()).expect("signed").pem() + &current;
        for directory in [&replica, &cart] {
            replace_files(directory, &[(CA_FILE, cas.as_bytes())]).expect("written");
        }
    };

    let key = KeyPair::generate().expect("a key");
    let mut leaf = CertificateParams::default();
    let uri = "spiffe://trimtab/service/cart".try_into().expect("ASCII");
    leaf.subject_alt_names.push(SanType::URI(uri));
    let leaf = leaf.signed_by(&key, &old).expect("signed");
    fs::write(cart.join(CERTIFICATE_FILE), leaf.pem()).expect("written");
    fs::write(cart.join(KEY_FILE), key.serialize_pem()).expect("written");

    expire_old_ca(DAY);
    let mut client = DiscoveryClient::new(cluster.channel_as(1, CART));
    let list = async || client.list_services(ListServicesRequest::default()).await;
    let accepted = eventually("the client to be accepted", list, Result::is_ok).await;
    accepted.expect("a list");
    let (mut leaving, _) = Watch::open_with(client, "old").await;
    let status = cluster.operator().cluster_status().await.expect("a status");
    let kinds: Vec<_> = status.alarms.iter().map(|alarm| alarm.kind()).collect();
    assert_eq!(kinds, [AlarmKind::CertificateExpiring]);

    expire_old_ca(GRACE_MAX + DAY);
    let last = leaving.next().await;
    assert!(matches!(last, Kind::GoingAway(_)), "{last:?}");
}

/// Builds a registration for a `cart` v1 instance, with an address derived from `host`.
fn cart_instance(id: &str, host: &str) -> RegisterRequest {
    RegisterRequest {
        service: "cart".to_owned(),
        instance: Some(Instance {
            id: id.to_owned(),
            group: "v1".to_owned(),
            address: address_of(host),
            ..Instance::default()
        }),
        ..RegisterRequest::default()
    }
}

/// Registers with `cart`'s certificate, and returns the error message if permission is denied.
async fn rejection(cluster: &Cluster, request: RegisterRequest) -> Option<String> {
    let mut client = RegistrationClient::new(cluster.channel_as(1, CART));
    let rejected = client.register(request).await.err()?;
    assert_eq!(rejected.code(), Code::PermissionDenied);
    Some(rejected.message().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_keeps_registrations_and_allows_no_new_ones() {
    let mut cluster = Cluster::start_secure(1).await;
    let certificates = cluster.certificates();
    let hour = Duration::from_secs(3_600);
    let expired = SystemTime::now() - 3 * hour / 2;
    certificates.issue(CART, expired, hour, &certificates.dir_for(CART));
    // A brand-new registry accepts the expired certificate, in case it's recovering from data loss.
    let mut client = RegistrationClient::new(cluster.channel_as(1, CART));
    let registered = client.register(cart_instance("a", "a")).await;
    let lease = registered.expect("registered").into_inner().lease;
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;

    let reason = rejection(&cluster, cart_instance("a", "a")).await;
    assert!(
        reason.is_some(),
        "an instance with a lease in use must be rejected"
    );
    let keepalive = KeepaliveRequest {
        leases: vec![LeaseRef {
            service: "cart".to_owned(),
            instance_id: "a".to_owned(),
            lease,
        }],
        ..KeepaliveRequest::default()
    };
    let mut client = RegistrationClient::new(cluster.channel_as(1, CART));
    let renewed = client.keepalive(tokio_stream::iter([keepalive])).await;
    // Close the stream immediately to simulate a crash.
    drop(renewed.expect("a stream"));
    let operator = cluster.operator();
    eventually(
        "the instance to be SUSPECT",
        async || {
            operator
                .describe("cart")
                .await
                .expect("described")
                .instances
        },
        |all| all[0].instance().status() == InstanceStatus::Suspect,
    )
    .await;
    let with = |change: &dyn Fn(&mut Instance)| {
        let mut request = cart_instance("a", "a");
        change(request.instance.as_mut().expect("set"));
        request
    };
    let other_group = with(&|instance| instance.group = "v2".to_owned());
    let other_zone = with(&|instance| instance.zone = "b".to_owned());
    let other_capacity = with(&|instance| instance.capacity = 1);
    let with_tls = RegisterRequest {
        tls: true,
        ..cart_instance("a", "a")
    };
    let mut with_lease = cart_instance("b", "b");
    with_lease.first_lease = 1;
    let mut with_route = cart_instance("b", "b");
    with_route.known_route = Some(KnownRoute {
        service: "cart".to_owned(),
        cluster_id: 7,
        revision: 900,
        route: Some(Route {
            weights: vec![GroupWeight {
                group: "v1".to_owned(),
                basis_points: 10_000,
            }],
            ..Route::default()
        }),
        ..KnownRoute::default()
    });
    let other_address = cart_instance("a", "b");
    for new in [
        other_group,
        other_zone,
        other_capacity,
        with_tls,
        with_lease,
        with_route,
        other_address,
    ] {
        let reason = rejection(&cluster, new).await.expect("refused");
        for part in ["has expired", "tls.crt", "trimtab cert issue service/cart"] {
            assert!(reason.contains(part), "{part}: {reason}");
        }
    }
    assert_eq!(rejection(&cluster, cart_instance("a", "a")).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_with_expired_certificate_can_reregister_after_losing_its_lease() {
    let mut cluster = Cluster::start_secure(1).await;
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    let paused = RegisterRequest {
        ttl: Some(prost_types::Duration {
            seconds: 3,
            nanos: 0,
        }),
        ..cart_instance("a", "a")
    };
    assert_eq!(rejection(&cluster, paused.clone()).await, None);
    let certificates = cluster.certificates();
    let hour = Duration::from_secs(3_600);
    let expired = SystemTime::now() - 3 * hour / 2;
    certificates.issue(CART, expired, hour, &certificates.dir_for(CART));
    let operator = cluster.operator();
    eventually(
        "the instance to be removed",
        async || operator.list_services().await.expect("a list"),
        |list| list.services.iter().all(|service| service.instances == 0),
    )
    .await;
    let reason = rejection(&cluster, cart_instance("a", "b")).await;
    assert!(
        reason.is_some(),
        "an instance with another address must be rejected"
    );
    let mut larger = paused.clone();
    larger.instance.as_mut().expect("an instance").capacity = 10_000;
    let reason = rejection(&cluster, larger).await;
    assert!(reason.is_some(), "another capacity must be rejected");
    assert_eq!(rejection(&cluster, paused).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_with_expired_certificate_and_a_host_name_can_deregister() {
    let cluster = Cluster::start_secure(1).await;
    let mut request = cart_instance("a", "a");
    request.instance.as_mut().expect("set").address = "localhost:9".to_owned();
    let mut client = RegistrationClient::new(cluster.channel_as(1, CART));
    let registered = client.register(request).await.expect("registered");
    let certificates = cluster.certificates();
    let hour = Duration::from_secs(3_600);
    let expired = SystemTime::now() - 3 * hour / 2;
    certificates.issue(CART, expired, hour, &certificates.dir_for(CART));

    let request = DeregisterRequest {
        lease: Some(LeaseRef {
            service: "cart".to_owned(),
            instance_id: "a".to_owned(),
            lease: registered.into_inner().lease,
        }),
        cluster_id: 0,
        exit_code: None,
    };
    let mut client = RegistrationClient::new(cluster.channel_as(1, CART));
    client.deregister(request).await.expect("deregistered");
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_identifies_client_rejected_after_the_grace_period() {
    let cluster = Cluster::start_secure(1).await;
    let certificates = cluster.certificates();
    let hour = Duration::from_secs(3_600);
    let expired = SystemTime::now() - 3 * hour;
    certificates.issue(CART, expired, hour, &certificates.dir_for(CART));
    let mut client = DiscoveryClient::new(cluster.channel_as(1, CART));
    let rejected = client.list_services(ListServicesRequest::default()).await;
    rejected.expect_err("its grace period is over");
    let status = cluster.operator().cluster_status().await.expect("a status");
    let [alarm] = &status.alarms[..] else {
        panic!("{:?}", status.alarms);
    };
    let expected = "spiffe://trimtab/service/cart is being rejected: its certificate expired";
    assert!(alarm.message.starts_with(expected), "{alarm}");
}

#[test]
fn grace_period_equals_certificate_lifetime() {
    let certificates = Certificates::default();
    let directory = certificates.dir_for("reader");
    for seconds in [2, 60, 300, 301, 3_600] {
        let lifetime = Duration::from_secs(seconds);
        certificates.issue("reader", SystemTime::now(), lifetime, &directory);
        let issued = certificates.credentials("reader").current();
        assert_eq!(issued.certificate().grace(GRACE_MAX), seconds);
    }
}
