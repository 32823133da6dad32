//! Tests that the CLI doesn't erase route settings introduced by a newer release.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tonic::Status;
use tonic::body::Body;
use trimtab_proto::checksum;
use trimtab_proto::v1::GetRouteResponse;
use trimtab_tests::server::Server;

use crate::process::run;

/// Field 1000, set to 1.
const NEW_FIELD: &[u8] = b"\xc0\x3e\x01";
/// `RoutePolicy.balancing`, set to 99.
const NEW_BALANCING: &[u8] = b"\x10\x63";

/// The fake registry denies all changes, so this reason shows that the CLI attempted one.
const ATTEMPTED: &str = "permission_denied";

fn field(number: u32, message: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    prost::encoding::bytes::encode(number, &Bytes::copy_from_slice(message), &mut field);
    field
}

fn grpc_response(message: &[u8]) -> Response<Body> {
    let length = u32::try_from(message.len()).unwrap();
    let frame = [&[0][..], &length.to_be_bytes(), message].concat();
    let mut trailers = HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();

    let body = Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))));
    Response::builder()
        .header("content-type", "application/grpc")
        .body(Body::new(body))
        .unwrap()
}

/// Serves a route with this encoded policy and rule.
fn newer_registry(policy: &[u8], rule: &[u8]) -> Server {
    let checksums = GetRouteResponse {
        policy_checksum: checksum(policy),
        rules_checksum: checksum(&field(1, rule)),
        ..GetRouteResponse::default()
    };
    let route = [field(2, policy), field(4, rule)].concat();
    let message = [field(1, &route), checksums.encode_to_vec()].concat();

    let service = tower::service_fn(move |request: Request<Body>| {
        let response = match request.uri().path() {
            "/trimtab.v1.Routing/GetRoute" => grpc_response(&message),
            _ => Status::permission_denied("read-only").into_http(),
        };
        ready(Ok::<_, Infallible>(response))
    });
    Server::start("127.0.0.1:0", |incoming| {
        tonic::transport::Server::builder().serve_with_incoming(service, incoming)
    })
}

#[test]
fn edit_is_rejected_only_if_it_would_erase_a_newer_setting() {
    let new_setting = newer_registry(NEW_FIELD, &[]);
    let new_balancing = newer_registry(NEW_BALANCING, &[]);
    let new_rule = newer_registry(&[], NEW_FIELD);

    let edit_policy = "policy catalog --subset-size 5";
    let add_rule = "rules catalog --cookie beta --to v2";
    for (registry, command, reason) in [
        (&new_setting, edit_policy, "rejected"),
        (&new_setting, add_rule, ATTEMPTED),
        (&new_setting, "rollback catalog v2", ATTEMPTED),
        (&new_balancing, edit_policy, "rejected"),
        (&new_rule, add_rule, "rejected"),
        (&new_rule, edit_policy, ATTEMPTED),
        (&new_rule, "rules catalog --clear", ATTEMPTED),
    ] {
        let line = format!("{command} --output json --endpoints {}", registry.address());
        let arguments: Vec<&str> = line.split(' ').collect();
        run(&arguments).assert_error(1, reason);
    }
}
