//! A replica serves clients from a newer release, but never applies part of an operator's change.

use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt as _;
use trimtab_proto::v1::service_shift::Target;
use trimtab_proto::v1::{ResolveRequest, ServiceShift, ShiftRequest};
use trimtab_tests::cluster::Cluster;

/// Field 1000, set to 1.
const NEW_FIELD: &[u8] = b"\xc0\x3e\x01";

/// Wraps [`NEW_FIELD`] in message fields with these numbers, outermost first.
fn new_field_in(path: &[u32]) -> Vec<u8> {
    path.iter().rfold(NEW_FIELD.to_vec(), |inner, number| {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode(*number, &inner, &mut outer);
        outer
    })
}

async fn send(cluster: &Cluster, method: &str, message: &[u8]) -> Code {
    let length = u32::try_from(message.len()).expect("a small message");
    let frame = [&[0][..], &length.to_be_bytes(), message].concat();
    let request = http::Request::post(format!("/trimtab.v1.{method}"))
        .header("content-type", "application/grpc")
        .body(Body::new(Full::new(bytes::Bytes::from(frame))))
        .expect("a request");

    let response = cluster.channel(1).oneshot(request).await;
    let (head, body) = response.expect("a response").into_parts();
    let body = body.collect().await.expect("a body");
    let status = body.trailers().unwrap_or(&head.headers);
    Status::from_header_map(status).expect("a status").code()
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_change_with_an_unknown_field_is_rejected() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let operator = cluster.operator();
    let before = operator.route("catalog").await.expect("a route");

    let switch = ShiftRequest {
        shifts: vec![ServiceShift {
            service: "catalog".to_owned(),
            target: Some(Target::SwitchTo("v2".to_owned())),
            ..ServiceShift::default()
        }],
        ..ShiftRequest::default()
    }
    .encode_to_vec();

    // The request itself, its options, an outlier policy, and a rule's header.
    let paths: [&[u32]; 4] = [&[], &[2], &[1, 7, 6], &[1, 8, 1, 1]];
    for path in paths {
        let request = [switch.clone(), new_field_in(path)].concat();
        let code = send(&cluster, "Routing/Shift", &request).await;
        assert_eq!(code, Code::Unimplemented, "{path:?}");
    }
    assert_eq!(operator.route("catalog").await.expect("a route"), before);
    assert_eq!(send(&cluster, "Routing/Shift", &switch).await, Code::Ok);

    for method in [
        "Routing/Teardown",
        "Rollouts/StartRollout",
        "Sources/RemoveSource",
        "Cluster/RemoveReplica",
    ] {
        let code = send(&cluster, method, NEW_FIELD).await;
        assert_eq!(code, Code::Unimplemented, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_and_reads_ignore_unknown_fields() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;

    let resolve = ResolveRequest {
        service: "catalog".to_owned(),
        ..ResolveRequest::default()
    };
    let request = [&resolve.encode_to_vec()[..], NEW_FIELD].concat();
    assert_eq!(
        send(&cluster, "Discovery/Resolve", &request).await,
        Code::Ok
    );

    for method in [
        "Registration/Register",
        "Registration/SetStatus",
        "Registration/Deregister",
    ] {
        let without = send(&cluster, method, &[]).await;
        assert_eq!(send(&cluster, method, NEW_FIELD).await, without, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_list_shows_client_versions() {
    let cluster = Cluster::start(1).await;

    let list = cluster.operator().clients(false).await.expect("a list");

    let expected = concat!("trimtab-client/", env!("CARGO_PKG_VERSION"));
    assert!(
        list.clients
            .iter()
            .any(|client| client.user_agent == expected),
        "{list:?}"
    );
}
