//! Tests that changes wait for hung callers, and identify them, until their processes exit.

use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::wrappers::ReceiverStream;
use trimtab_proto::xds::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, Node};
use trimtab_tests::harness::Harness;
use trimtab_tests::instance::Instance;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, run, start_registry};

/// Timeout for `switch --wait`.
///
/// This guards against a regression where hung callers were disconnected after 12 seconds, which
/// let the command succeed while they still used the old route.
const HANG_DURATION: &str = "16s";

fn releases(registry: &Registry) -> (Vec<Instance>, Vec<Process>) {
    let instances: Vec<Instance> = ["v41", "v42"]
        .map(|group| Instance::start(group, group))
        .into();
    let groups = instances.iter().zip(["v41", "v42"]);
    let registered = groups
        .map(|(instance, group)| registry.register("catalog", group, group, &instance.address()));
    let registered = registered.collect();
    (instances, registered)
}

fn caller(registry: &Registry, name: &str) -> Process {
    let caller = ["demo", "caller", "catalog", "--name", name, "--rate", "10"];
    registry.start_command(&caller)
}

/// Connects an xDS client that then hangs, because nothing drives the returned runtime.
pub(crate) fn hung_xds_client(address: &str, node_id: &str) -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let request = |kind: &str| DiscoveryRequest {
        node: Some(Node {
            id: node_id.to_owned(),
            user_agent_name: "gRPC by hand".to_owned(),
            ..Node::default()
        }),
        resource_names: vec!["catalog".to_owned()],
        type_url: format!("type.googleapis.com/envoy.config.{kind}"),
        ..DiscoveryRequest::default()
    };
    runtime.block_on(async {
        let url = format!("http://{address}");
        let client = AggregatedDiscoveryServiceClient::connect(url).await;
        let (requests, receiver) = tokio::sync::mpsc::channel(4);
        let first = request("listener.v3.Listener");
        requests.send(first).await.unwrap();
        let mut client = client.unwrap();
        let responses = client.stream_aggregated_resources(ReceiverStream::new(receiver));
        let mut responses = responses.await.unwrap().into_inner();
        responses.message().await.unwrap().expect("a listener");
        let second = request("route.v3.RouteConfiguration");
        requests.send(second).await.unwrap();
        responses.message().await.unwrap().expect("a route");
        // Leak both halves to keep the stream open.
        std::mem::forget((requests, responses));
    });
    runtime
}

#[test]
fn hung_callers_block_wait_and_are_listed_until_they_exit() {
    let registry = Harness::replicas(1).ports(&["xds"]).spawn(TRIMTAB);
    let _releases = releases(&registry);
    let hung = caller(&registry, "web-1");
    let _healthy = caller(&registry, "web-2");
    let hung_xds = hung_xds_client(registry.port(1, "xds"), "edge-9");
    // Callers are counted before their first ack, so wait for that too. The xDS client never acks.
    registry.until(&["status", "catalog"], |status| {
        status["callers"] == 3 && status["callers_confirmed"] == 2
    });

    hung.signal(Signal::STOP);
    let switch = [
        "switch",
        "catalog",
        "v42",
        "--wait",
        "--timeout",
        HANG_DURATION,
    ];
    let switched = registry.run(&switch);
    let reported = &switched.stderr;
    assert_eq!(switched.code, Some(4), "{reported}");
    assert!(reported.contains("1 of 3 callers"), "{reported}");
    assert!(
        reported.contains("web-1") && reported.contains("edge-9"),
        "{reported}"
    );
    let status = registry.run(&["status", "catalog"]).stdout;
    assert!(
        status.contains("web-1") && status.contains("edge-9"),
        "{status}"
    );
    let teardown = ["teardown", "catalog", "v41", "--idle-for", "0s"];
    let rejected = registry.run(&[&teardown[..], &["--output=json"]].concat());
    rejected.assert_error(3, "not_ready");

    // Close both hung connections.
    drop((hung, hung_xds));
    let switched = registry.run(&["switch", "catalog", "v42", "--wait"]);
    assert_eq!(switched.code, Some(0), "{}", switched.stderr);
    assert!(
        switched.stderr.contains("1 of 1 callers"),
        "{}",
        switched.stderr
    );
}

#[test]
fn replaced_change_is_reported_while_a_caller_hangs() {
    let registry = start_registry();
    let _releases = releases(&registry);
    let hung = caller(&registry, "web-1");
    registry.until(&["status", "catalog"], |status| status["callers"] == 1);
    hung.signal(Signal::STOP);
    let endpoint = registry.endpoints();
    let waits = thread::spawn(move || {
        let switch = ["switch", "catalog", "v42", "--wait", "--timeout", "60s"];
        run(&[&switch[..], &["--endpoints", &endpoint]].concat())
    });
    let is_switched = |status: &Value| status["route"]["weights"]["v42"] == 10_000;
    registry.until(&["status", "catalog"], is_switched);
    let replaced = Instant::now();
    let back = registry.run(&["switch", "catalog", "v41", "--no-wait"]);
    assert_eq!(back.code, Some(0), "{}", back.stderr);
    let reported = waits.join().unwrap();
    let elapsed = replaced.elapsed();
    assert!(
        elapsed < Duration::from_secs(10),
        "{elapsed:?}: {}",
        reported.stderr
    );
    assert_eq!(reported.code, Some(1), "{}", reported.stderr);
    assert!(
        reported.stderr.contains("then replaced by"),
        "{}",
        reported.stderr
    );
    assert!(
        !reported.stderr.contains("in effect"),
        "{}",
        reported.stderr
    );
}
