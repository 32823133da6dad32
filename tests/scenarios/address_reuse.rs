//! A process dies, and another process gets its address. No call for the first process may reach
//! the second one.

use std::time::Duration;

use trimtab_admin::change::Adjustment;
use trimtab_client::{Balancer, Client, Registration};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::{self, DescribeResponse, InstanceDetail, InstanceStatus, RegisterRequest};
use trimtab_tests::address::unused_address;
use trimtab_tests::alarms;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::Instance;

/// The longest TTL. No test waits until it expires.
const TTL: Duration = Duration::from_secs(600);

/// A server and its registration. Dropping this value simulates the end of a process.
struct Process {
    server: Instance,
    id: String,
    _registration: Registration,
}

impl Process {
    /// Starts and registers a server. All servers run in the test process, so each registration has
    /// its own process id.
    async fn start(
        cluster: &Cluster,
        (service, group): (&str, &str),
        number: u32,
        address: &str,
    ) -> Process {
        let id = format!("p{number}");
        let server = Instance::start_at(address, group, &id);
        let client = Client::new(&cluster.endpoints()).expect("a client");
        let builder = client.register(service, group, server.address());
        let builder = builder.id(&id).process_id(number).ttl(TTL);
        let registration = builder.start().await;
        Process {
            server,
            id,
            _registration: registration.expect("registered"),
        }
    }
}

async fn call(balancer: &Balancer) -> String {
    let mut catalog = CatalogClient::new(balancer.clone());
    let response = catalog.get_item(GetItemRequest { item_id: 1 }).await;
    response
        .expect("the call succeeds")
        .into_inner()
        .instance_id
}

fn status_of(status: &DescribeResponse, id: &str) -> Option<InstanceStatus> {
    let mut instances = status.instances.iter();
    let detail = instances.find(|detail| detail.instance().id == id);
    detail.map(|detail| detail.instance().status())
}

/// Kills processes of `catalog`, and starts other processes at their addresses. Returns the new
/// processes after the registry has removed the old instances and the caller uses the new view.
async fn replace(
    cluster: &Cluster,
    balancer: &Balancer,
    dead: Vec<Process>,
    by: (&str, &str),
) -> Vec<Process> {
    let ids: Vec<String> = dead.iter().map(|instance| instance.id.clone()).collect();
    let addresses: Vec<String> = dead
        .iter()
        .map(|instance| instance.server.address())
        .collect();
    drop(dead);
    let mut others = Vec::new();
    for (number, address) in (100..).zip(&addresses) {
        others.push(Process::start(cluster, by, number, address).await);
    }
    let status = eventually(
        "the dead instances to be removed",
        async || {
            let status = cluster.operator().describe("catalog").await;
            let status = status.expect("described");
            for id in &ids {
                // The registry must remove the instance instead of making it SUSPECT.
                assert_ne!(status_of(&status, id), Some(InstanceStatus::Suspect));
            }
            status
        },
        |status| ids.iter().all(|id| status_of(status, id).is_none()),
    )
    .await;
    let revision = async || balancer.revision();
    eventually("the caller to use the new view", revision, |used| {
        *used >= status.revision
    })
    .await;
    others
}

#[tokio::test(flavor = "multi_thread")]
async fn address_reused_by_another_service_gets_no_calls_to_the_dead_instance() {
    let cluster = Cluster::start(1).await;
    let service = ("catalog", "v1");
    let dead = Process::start(&cluster, service, 1, &unused_address().to_string()).await;
    let alive = Process::start(&cluster, service, 2, &unused_address().to_string()).await;
    let client = Client::new(&cluster.endpoints()).expect("a client");
    let balancer = client.service("catalog").idempotent(true);
    let balancer = balancer.connect().await.expect("known");
    eventually(
        "a call",
        async || call(&balancer).await,
        |id| *id == dead.id,
    )
    .await;

    let others = replace(&cluster, &balancer, vec![dead], ("search", "v1")).await;
    let before = others[0].server.requests();
    for _ in 0..50 {
        assert_eq!(call(&balancer).await, alive.id);
    }
    assert_eq!(others[0].server.requests(), before);
}

/// Three of four instances die together. Without the reuse of their addresses, mass-expiry
/// protection would delay their removal, and the caller would keep them.
#[tokio::test(flavor = "multi_thread")]
async fn addresses_reused_by_release_without_weight_get_no_calls_when_three_die_together() {
    let cluster = Cluster::start(1).await;
    let mut v1 = Vec::new();
    for number in 1..=4 {
        let address = unused_address().to_string();
        let process = Process::start(&cluster, ("catalog", "v1"), number, &address);
        v1.push(process.await);
    }
    let client = Client::new(&cluster.endpoints()).expect("a client");
    let balancer = client.service("catalog").idempotent(true);
    let balancer = balancer.connect().await.expect("known");
    for process in &v1 {
        eventually(
            "a call",
            async || call(&balancer).await,
            |id| *id == process.id,
        )
        .await;
    }

    let alive = v1.remove(0);
    let v2 = replace(&cluster, &balancer, v1, ("catalog", "v2")).await;
    let requests = || {
        v2.iter()
            .map(|instance| instance.server.requests())
            .sum::<u64>()
    };
    let before = requests();
    for _ in 0..100 {
        assert_eq!(call(&balancer).await, alive.id);
    }
    assert_eq!(requests(), before);
}

/// The process dies while no replica runs, so no replica sees its connections close. Its TTL is 10
/// minutes.
#[tokio::test(flavor = "multi_thread")]
async fn reused_address_is_taken_at_once_from_process_that_died_while_the_registry_was_down() {
    let mut cluster = Cluster::start(1).await;
    let dead = Process::start(
        &cluster,
        ("catalog", "v1"),
        1,
        &unused_address().to_string(),
    )
    .await;
    let _alive = Process::start(
        &cluster,
        ("catalog", "v1"),
        2,
        &unused_address().to_string(),
    )
    .await;
    cluster.stop(1).await;
    let (id, address) = (dead.id.clone(), dead.server.address());
    drop(dead);
    cluster.restart(1).await;
    let _other = Process::start(&cluster, ("search", "v1"), 3, &address).await;
    let instances = async || {
        let status = cluster.operator().describe("catalog").await;
        status.expect("described").instances
    };
    let is_gone =
        |instances: &Vec<InstanceDetail>| instances.iter().all(|detail| detail.instance().id != id);
    eventually("the dead instance to be removed", instances, is_gone).await;
}

/// Registers an instance with the certificate of its service, and sends no keepalives. The client
/// connects from 127.0.0.1.
async fn register_as(cluster: &Cluster, service: &str, id: &str, address: &str) -> v1::LeaseRef {
    let channel = cluster.channel_as(1, &format!("service/{service}"));
    let request = RegisterRequest {
        service: service.to_owned(),
        instance: Some(v1::Instance {
            id: id.to_owned(),
            group: "v1".to_owned(),
            address: address.to_owned(),
            ..Default::default()
        }),
        ttl: Some(prost_types::Duration {
            seconds: TTL.as_secs().cast_signed(),
            nanos: 0,
        }),
        ..Default::default()
    };
    let registered = RegistrationClient::new(channel).register(request).await;
    v1::LeaseRef {
        service: service.to_owned(),
        instance_id: id.to_owned(),
        lease: registered.expect("registered").into_inner().lease,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_takes_address_of_another_service_only_from_its_host() {
    let cluster = Cluster::start_secure(1).await;
    register_as(&cluster, "catalog", "a", "127.0.0.1:9").await;
    register_as(&cluster, "catalog", "b", "127.0.0.2:9").await;
    register_as(&cluster, "cart", "c", "127.0.0.2:9").await;
    register_as(&cluster, "cart", "d", "127.0.0.1:9").await;
    let status = async || {
        let status = cluster.operator().describe("catalog").await;
        status.expect("described")
    };
    // No instance sends keepalives.
    let taken = eventually("a to be removed", status, |status| {
        status_of(status, "a").is_none()
    })
    .await;
    assert!(status_of(&taken, "b").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn service_takes_address_with_a_host_name_only_if_the_name_resolves_to_its_host() {
    let cluster = Cluster::start_secure(1).await;
    // The resolver reads this name as 127.0.0.2, without a name server.
    let other_host = "0x7f000002:9";
    register_as(&cluster, "catalog", "a", "localhost:9").await;
    register_as(&cluster, "catalog", "b", other_host).await;
    register_as(&cluster, "cart", "c", other_host).await;
    register_as(&cluster, "cart", "d", "localhost:9").await;
    let status = async || {
        let status = cluster.operator().describe("catalog").await;
        status.expect("described")
    };
    let is_taken = |status: &DescribeResponse| status_of(status, "a").is_none();
    let taken = eventually("a to be removed", status, is_taken).await;
    assert_eq!(status_of(&taken, "b"), Some(InstanceStatus::Ready));
}

/// The address is not that of the connections, as with NAT.
#[tokio::test(flavor = "multi_thread")]
async fn address_reused_without_proof_raises_an_alarm_whose_command_ends_the_conflict() {
    let cluster = Cluster::start_secure(1).await;
    let dead = register_as(&cluster, "catalog", "a", "127.0.0.2:9").await;
    register_as(&cluster, "cart", "b", "127.0.0.2:9").await;
    let alarms = async |service: &str| {
        let status = cluster.operator().describe(service).await;
        let mut alarms = status.expect("described").alarms;
        alarms.retain(|alarm| alarm.message.contains("127.0.0.2:9"));
        alarms::text(&alarms)
    };
    for service in ["catalog", "cart"] {
        let alarm = alarms(service).await;
        for part in [
            "spiffe://trimtab/service/cart",
            "trimtab instance drain catalog a",
            "trimtab instance drain cart b",
        ] {
            assert!(alarm.contains(part), "{part} is not in {alarm}");
        }
    }

    // The stream ends as after the death of the process. That counts only for a renewed lease, so
    // the answer must come first.
    let keepalive = v1::KeepaliveRequest {
        leases: vec![dead],
        ..Default::default()
    };
    let mut client = RegistrationClient::new(cluster.channel_as(1, "service/catalog"));
    let responses = client.keepalive(tokio_stream::iter([keepalive])).await;
    let response = responses.expect("a stream").into_inner().message().await;
    assert_eq!(response.expect("renewed").expect("an answer").lost, []);
    let names_dead_instance =
        |alarm: &String| alarm.ends_with("instance drain catalog a --for 600s");
    for service in ["catalog", "cart"] {
        eventually(
            "an alarm",
            async || alarms(service).await,
            names_dead_instance,
        )
        .await;
    }
    let status = cluster.operator().describe("catalog").await;
    let status = status_of(&status.expect("described"), "a");
    assert_eq!(status, Some(InstanceStatus::Suspect), "cart cannot end it");

    let drain = Adjustment::Drain(Some(TTL));
    cluster.adjust("catalog", "a", drain).await;
    assert_eq!([alarms("catalog").await, alarms("cart").await], ["", ""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_processes_that_share_an_address_and_both_send_keepalives() {
    let cluster = Cluster::start(1).await;
    let register = async |service: &str, id: &str, process_id| {
        let client = Client::new(&cluster.endpoints()).expect("a client");
        let builder = client.register(service, "v1", "127.0.0.1:9").id(id);
        let builder = builder.process_id(process_id).ttl(TTL);
        builder.start().await.expect("registered")
    };
    let alarms = async |service: &str| {
        let status = cluster.operator().describe(service).await;
        status.expect("described").alarms
    };
    let _a = register("catalog", "a", 1).await;
    let _b = register("search", "b", 1).await;
    assert_eq!(alarms("catalog").await, []);

    let _c = register("cart", "c", 2).await;
    // The registry waits less than this time for a keepalive of the older instances.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for service in ["catalog", "cart"] {
        let alarms = alarms::text(&alarms(service).await);
        for part in [
            "127.0.0.1:9",
            "instance a of catalog v1",
            "instance c of cart v1",
            "trimtab instance drain catalog a",
        ] {
            assert!(alarms.contains(part), "{part} is not in {alarms}");
        }
    }
}
