//! Fuzzes the client's view and delta decoding, where a panic would crash the user's application.

use prost::Message as _;
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_proto::v1::{
    Group, GroupState, GroupWeight, Instance, InstanceStatus, InstanceStatusChange, Route,
    RoutePolicy, View, ViewDelta, ViewUpdate,
};
use trimtab_proto::{checksum, digest};

use crate::Target;

/// Decodes a length-prefixed view and applies the delta that follows it.
pub const TARGET: Target = Target {
    name: "view_delta",
    run,
    seeds,
};

fn run(mut input: &[u8]) -> Option<()> {
    let view = View::decode_length_delimited(&mut input).ok()?;
    let bytes = view.encode_to_vec();
    let update = ViewUpdate {
        service: view.service,
        revision: view.revision,
        checksum: checksum(&bytes),
        view: bytes.into(),
    };
    let received = ReceivedView::decode(&update).ok()?;
    ReceivedView::decode(&received.encode()).expect("the cache on disk is valid");
    let delta = ViewDelta::decode(input).ok()?;
    let next = received.apply(&delta).ok()?;
    assert!(next.revision() > received.revision());
    Some(())
}

fn seeds() -> Vec<Vec<u8>> {
    let instance = |id: &str, status: InstanceStatus| Instance {
        id: id.to_owned(),
        group: "v1".to_owned(),
        address: "127.0.0.1:8080".to_owned(),
        capacity: 100,
        status: status.into(),
        metadata: [("build".to_owned(), "42".to_owned())].into(),
        ..Instance::default()
    };
    let before = View {
        service: "catalog".to_owned(),
        revision: 1,
        route: Some(Route {
            weights: vec![GroupWeight {
                group: "v1".to_owned(),
                basis_points: 10_000,
            }],
            policy: Some(RoutePolicy::default()),
            ..Route::default()
        }),
        groups: vec![Group {
            name: "v1".to_owned(),
            state: GroupState::Active.into(),
        }],
        instances: vec![
            instance("a", InstanceStatus::Ready),
            instance("b", InstanceStatus::Ready),
        ],
        ..View::default()
    };
    let added = instance("c", InstanceStatus::Ready);
    let after = View {
        revision: 2,
        instances: vec![instance("b", InstanceStatus::Suspect), added.clone()],
        ..before.clone()
    };
    let delta = ViewDelta {
        from_revision: before.revision,
        revision: after.revision,
        digest: digest::view(&after),
        removed_instances: vec!["a".to_owned()],
        statuses: vec![InstanceStatusChange {
            id: "b".to_owned(),
            status: InstanceStatus::Suspect.into(),
        }],
        instances: vec![added],
        ..ViewDelta::default()
    };
    let view = before.encode_length_delimited_to_vec();
    vec![[view, delta.encode_to_vec()].concat()]
}
