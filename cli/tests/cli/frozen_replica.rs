//! Tests replicas that freeze, as they would on a suspended machine.
//!
//! Live instances must stay registered, and a stale view must never be reported as current.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{HeartbeatRequest, IdentifyRequest};
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::{
    Instance, KeepaliveRequest, LeaseRef, RegisterRequest, ResolveRequest, resolve_response,
};
use trimtab_tests::harness::Harness;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::process::TRIMTAB;

/// How long the replica is frozen. Exceeds the 3 s TTL plus the 1 s mass-expiry hold.
const PAUSE: Duration = Duration::from_secs(5);

#[test]
fn live_instances_survive_replica_freeze() {
    let registry = Harness::replicas(1)
        .flags(&["--mass-expiry-hold", "1s"])
        .spawn(TRIMTAB);
    let arguments = |id| {
        [
            "register",
            "catalog",
            "v1",
            "127.0.0.1:1",
            "--check=none",
            "--id",
            id,
            "--ttl",
            "3s",
        ]
    };
    let living: Vec<Process> = ["a", "b", "c", "d"]
        .map(|id| registry.start_command(&arguments(id)))
        .into();
    for instance in &living {
        instance.line();
    }
    let dead = registry.start_command(&arguments("dead"));
    dead.line();
    let before = registry.until(&["status", "catalog"], |status| ready(status).len() == 5);

    drop(dead);
    registry.freeze(1);
    std::thread::sleep(PAUSE);
    registry.thaw(1);

    // Every lease outlived its TTL during the freeze, but only the dead instance should be removed.
    let after = registry.until(&["status", "catalog"], |status| {
        ready(status).len() == 4 && status["instances"].as_array().unwrap().len() == 4
    });
    let before: Vec<(String, u64)> = ready(&before)
        .into_iter()
        .filter(|(id, _)| id != "dead")
        .collect();
    assert_eq!(ready(&after), before, "leases should be unchanged");
}

/// Returns the ID and lease of each ready instance.
fn ready(status: &Value) -> Vec<(String, u64)> {
    let instances = status["instances"].as_array().cloned().unwrap_or_default();
    instances
        .iter()
        .filter(|instance| instance["status"] == "ready")
        .map(|instance| {
            (
                instance["id"].as_str().unwrap().to_owned(),
                instance["lease"].as_u64().unwrap(),
            )
        })
        .collect()
}

fn channel(registry: &Registry, id: u64) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", registry.address(id)));
    endpoint.unwrap().connect_lazy()
}

/// Waits for one of `ids` to report itself as the leader, and returns its ID.
async fn leader_among(registry: &Registry, ids: &[u64]) -> u64 {
    let introduce = IdentifyRequest::default();
    let mut peers: Vec<_> = ids
        .iter()
        .map(|id| PeerClient::new(channel(registry, *id)))
        .collect();
    let own = peers[0].identify(introduce).await.unwrap().into_inner();
    loop {
        for (id, peer) in ids.iter().zip(&mut peers) {
            let request = HeartbeatRequest {
                cluster_id: own.cluster_id,
                ..HeartbeatRequest::default()
            };
            let response = peer.heartbeat(request).await.unwrap().into_inner();
            if response.leader_if_current == Some(*id) {
                return *id;
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
}

async fn register(registry: &Registry, through: u64, group: &str) -> LeaseRef {
    try_register(registry, through, group.to_owned())
        .await
        .unwrap()
}

async fn try_register(
    registry: &Registry,
    through: u64,
    group: String,
) -> Result<LeaseRef, Status> {
    let request = RegisterRequest {
        service: "catalog".into(),
        instance: Some(Instance {
            id: format!("instance-of-{group}"),
            // Use distinct addresses, since reusing one evicts an instance that sends no
            // keepalives.
            address: format!("127.0.0.1:{}", group.trim_start_matches('v')),
            group,
            ..Instance::default()
        }),
        // The lease must not expire during the test.
        ttl: Some(Duration::from_secs(600).try_into().unwrap()),
        ..RegisterRequest::default()
    };
    let mut client = RegistrationClient::new(channel(registry, through));
    let registered = client.register(request.clone()).await?;
    Ok(LeaseRef {
        service: request.service,
        instance_id: request.instance.unwrap().id,
        lease: registered.into_inner().lease,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_change_has_known_outcome_while_leader_is_frozen() {
    let registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let leader = leader_among(&registry, &[1, 2, 3]).await;
    let through = registry.others(&[leader])[0];
    registry.freeze(leader);
    let register = |group: &str| try_register(&registry, through, group.to_owned());
    let (first, second, third) = tokio::join!(register("v1"), register("v2"), register("v3"));
    for status in [first, second, third].into_iter().filter_map(Result::err) {
        // On a busy machine, the election can outlast the request. `UNAVAILABLE` is acceptable
        // because it guarantees that the change wasn't applied.
        assert_eq!(status.code(), Code::Unavailable, "{status}");
    }
    registry.thaw(leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_keepalive_reaches_new_leader_while_old_one_is_frozen() {
    let registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let leader = leader_among(&registry, &[1, 2, 3]).await;
    let others = registry.others(&[leader]);
    let lease = register(&registry, others[0], "v1").await;
    let keepalive = KeepaliveRequest {
        leases: vec![lease],
        ..KeepaliveRequest::default()
    };
    let (requests, receiver) = tokio::sync::mpsc::channel(4);
    let mut client = RegistrationClient::new(channel(&registry, others[0]));
    requests.send(keepalive.clone()).await.unwrap();
    let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut responses = client.keepalive(receiver).await.unwrap().into_inner();
    responses.next().await.unwrap().unwrap();

    registry.freeze(leader);
    requests.send(keepalive).await.unwrap();
    let led = async {
        leader_among(&registry, &others).await;
        Instant::now()
    };
    let responded = async {
        let response = responses.next().await.unwrap().unwrap();
        assert_eq!(response.lost, []);
        Instant::now()
    };
    let (led, responded) = tokio::join!(led, responded);
    let late = responded.saturating_duration_since(led);
    assert!(
        late < Duration::from_millis(500),
        "{late:?} after the election"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_leader_does_not_report_stale_view_as_current() {
    let registry = Harness::replicas(3)
        .default_election_timeout()
        .spawn(TRIMTAB);
    let mut leader = leader_among(&registry, &[1, 2, 3]).await;
    for group in ["v1", "v2"] {
        register(&registry, leader, group).await;
    }
    for group in ["v2", "v1", "v2"] {
        let others = registry.others(&[leader]);
        let mut callers: Vec<_> = (0..16)
            .map(|_| DiscoveryClient::new(channel(&registry, leader)))
            .collect();
        let call = |linearizable| ResolveRequest {
            service: "catalog".into(),
            linearizable,
            known_revision: 0,
        };
        for caller in &mut callers {
            caller.resolve(call(false)).await.unwrap();
        }
        registry.freeze(leader);
        let next = leader_among(&registry, &others).await;
        let switch = [
            "switch",
            "catalog",
            group,
            "--redeploy",
            "--no-wait",
            "--output",
            "json",
        ];
        let switched = registry.run_at(&[next], &switch);
        let revision = switched.json()["revision"].as_u64().unwrap();

        // These requests sit in the old leader's socket buffers until it resumes.
        let requested = callers.into_iter().enumerate().map(|(number, mut caller)| {
            let request = call(number % 4 == 0);
            tokio::spawn(async move { caller.resolve(request).await })
        });
        let requested: Vec<_> = requested.collect();
        sleep(Duration::from_millis(100)).await;
        registry.thaw(leader);
        for (number, requested) in requested.into_iter().enumerate() {
            let Ok(response) = requested.await.unwrap() else {
                // The old leader may return an error, because it cannot know the newest revision.
                continue;
            };
            let response = response.into_inner();
            let Some(resolve_response::Result::View(view)) = response.result else {
                panic!("{response:?}");
            };
            let is_new = view.revision >= revision;
            let is_marked = response.possibly_stale && number % 4 != 0;
            assert!(
                is_new || is_marked,
                "request {number}: revision {} is older than {revision}",
                view.revision
            );
        }
        leader = next;
    }
}
