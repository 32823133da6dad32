//! The maximum view size, and the receive limit that a plain gRPC client needs for it.

use std::collections::BTreeMap;

use prost::Message;
use tonic::Code;
use trimtab_proto::v1::{Instance, InstanceStatus, RegisterRequest, ResolveRequest, View};
use trimtab_registry::instance::{CAPACITY_MAX, METADATA_PAIRS_MAX};
use trimtab_registry::limits::{INSTANCES_MAX, SERVICE_METADATA_BYTES_MAX};
use trimtab_registry::name::{
    ADDRESS_BYTES_MAX, ID_BYTES_MAX, NAME_BYTES_MAX, TLS_IDENTITY_BYTES_MAX,
};
use trimtab_tests::cluster::Cluster;

/// The receive limit that `discovery_service.proto` recommends for third-party clients.
const RECEIVE_BYTES_MAX: usize = 67_108_864;

#[test]
fn largest_view_is_below_the_documented_receive_limit() {
    let text = |bytes| "x".repeat(bytes);
    // Short keys with empty values maximize the encoding overhead.
    let pairs = (0..METADATA_PAIRS_MAX).map(|number| (format!("{number:02}"), String::new()));
    let pairs_bytes = 2 * METADATA_PAIRS_MAX;
    let view = View {
        instances: vec![Instance {
            id: text(ID_BYTES_MAX),
            group: text(NAME_BYTES_MAX),
            address: text(ADDRESS_BYTES_MAX),
            zone: text(ID_BYTES_MAX),
            capacity: CAPACITY_MAX,
            metadata: pairs.collect(),
            status: InstanceStatus::Draining.into(),
            tls_identity: text(TLS_IDENTITY_BYTES_MAX),
        }],
        ..View::default()
    };
    // Ignore the route and groups, which take only a few kilobytes.
    let without_metadata = view.encoded_len() - pairs_bytes;
    let largest = without_metadata * INSTANCES_MAX + SERVICE_METADATA_BYTES_MAX;
    assert!(
        largest > RECEIVE_BYTES_MAX / 2,
        "{largest}: the documented limit is too high"
    );
    assert!(largest < RECEIVE_BYTES_MAX - (1 << 20), "{largest}");
}

#[tokio::test(flavor = "multi_thread")]
async fn view_above_4_mib_reaches_a_client_with_the_documented_limit() {
    let cluster = Cluster::start(1).await;
    // Use distinct values, because identical metadata is deduplicated on the wire.
    let metadata = |batch: u32, number: u32| -> BTreeMap<String, String> {
        let pairs = (0..8).map(|key| (key.to_string(), format!("{batch}{number:0499}")));
        pairs.collect()
    };
    for batch in 0..6 {
        let instances = (0..200).map(|number| RegisterRequest {
            service: "catalog".to_owned(),
            instance: Some(Instance {
                id: format!("i{batch}-{number}"),
                group: "v1".to_owned(),
                address: format!("127.0.0.1:{}", batch * 200 + number + 1),
                metadata: metadata(batch, number),
                ..Instance::default()
            }),
            // Longer than the test, because nothing sends keepalives.
            ttl: Some(prost_types::Duration {
                seconds: 600,
                nanos: 0,
            }),
            ..RegisterRequest::default()
        });
        cluster.register_all(1, instances.collect()).await;
    }
    let request = || ResolveRequest {
        service: "catalog".to_owned(),
        linearizable: true,
        known_revision: 0,
    };
    let rejected = cluster.discovery(1).resolve(request()).await;
    assert_eq!(rejected.expect_err("too large").code(), Code::OutOfRange);
    let discovery = cluster.discovery(1);
    let mut discovery = discovery.max_decoding_message_size(RECEIVE_BYTES_MAX);
    discovery.resolve(request()).await.expect("a view");
}
