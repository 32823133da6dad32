//! Invalid requests are rejected without side effects, and the error identifies the field.

use std::collections::BTreeMap;

use tonic::Code;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_proto::v1::{
    ChangeOptions as WireOptions, GetRouteRequest, GroupWeight, Instance, RegisterRequest,
    ServiceShift as WireShift, ShiftRequest, Weights, service_shift,
};
use trimtab_tests::cluster::Cluster;

async fn weights(cluster: &Cluster, service: &str) -> BTreeMap<String, u32> {
    let route = cluster.operator().route(service).await.expect("a route");
    route.route().weights_by_group()
}

/// Only checks that the options are passed through gRPC. The registry crate tests their semantics.
#[tokio::test(flavor = "multi_thread")]
async fn change_options_reach_the_registry() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let operator = cluster.operator();
    let current = operator.route("catalog").await.expect("a route");
    let switch = |expected| {
        let mut shift = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
        shift.expected_route_revision = Some(expected);
        shift
    };
    let plain = ChangeOptions::default();
    let other_revision = switch(current.route_revision + 1);
    let rejected = operator.shift(&[other_revision], &plain).await;
    let rejected = rejected.expect_err("another revision").to_string();
    let reported = format!("revision {}", current.route_revision);
    assert!(rejected.contains(&reported), "{rejected}");

    let mut dry_run = plain;
    dry_run.dry_run = true;
    let switch = [switch(current.route_revision)];
    let planned = operator.shift(&switch, &dry_run).await.expect("planned");
    assert_eq!(planned.changes[0].after().weight("v2"), 10_000);
    assert_eq!(
        weights(&cluster, "catalog").await,
        current.route().weights_by_group()
    );

    let mut named = ChangeOptions::default();
    named.request_id = Some("deploy-2".to_owned());
    named.actor = "deploy".to_owned();
    named.reason = "release v2".to_owned();
    let first = operator.shift(&switch, &named).await.expect("switched");
    let again = operator.shift(&switch, &named).await.expect("the same");
    assert_eq!(first.changes, again.changes);
    let history = operator
        .history("catalog", None)
        .await
        .expect("history")
        .changes;
    assert_eq!(history.len(), 2);
    let newest = (&*history[0].actor, &*history[0].reason);
    assert_eq!(newest, ("deploy", "release v2"));
}

fn instance(id: &str, group: &str) -> Instance {
    Instance {
        id: id.to_owned(),
        group: group.to_owned(),
        address: "127.0.0.1:1".to_owned(),
        ..Instance::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_registration_error_identifies_the_field() {
    let cluster = Cluster::start(1).await;
    let good = RegisterRequest {
        service: "catalog".to_owned(),
        instance: Some(instance("a", "v1")),
        ttl: None,
        ..RegisterRequest::default()
    };
    let with = |change: &dyn Fn(&mut Instance)| {
        let mut request = good.clone();
        change(request.instance.as_mut().expect("set"));
        request
    };
    let seconds = |seconds| RegisterRequest {
        ttl: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..good.clone()
    };
    let bad = [
        (
            "service",
            RegisterRequest {
                service: "No Name".to_owned(),
                ..good.clone()
            },
        ),
        (
            "service",
            RegisterRequest {
                service: "x".repeat(64),
                ..good.clone()
            },
        ),
        (
            "service",
            RegisterRequest {
                // This would be ambiguous with group `eu` of service `cart`.
                service: "eu.cart".to_owned(),
                ..good.clone()
            },
        ),
        (
            "service",
            RegisterRequest {
                service: "trimtab".to_owned(),
                ..good.clone()
            },
        ),
        (
            "instance",
            RegisterRequest {
                instance: None,
                ..good.clone()
            },
        ),
        ("instance.id", with(&|i| i.id = String::new())),
        ("instance.group", with(&|i| i.group = "-v1".to_owned())),
        (
            "instance.address",
            with(&|i| i.address = "127.0.0.1".to_owned()),
        ),
        (
            "instance.address",
            with(&|i| i.address = "127.0.0.1:99999".to_owned()),
        ),
        ("instance.zone", with(&|i| i.zone = "a zone".to_owned())),
        ("instance.capacity", with(&|i| i.capacity = 10_001)),
        (
            "instance.metadata",
            with(&|i| {
                i.metadata.insert("key".to_owned(), "x".repeat(513));
            }),
        ),
        (
            "instance.metadata",
            with(&|i| {
                i.metadata = (0..33).map(|n| (n.to_string(), String::new())).collect();
            }),
        ),
        ("instance.status", with(&|i| i.status = 3)),
        ("ttl", seconds(0)),
        ("ttl", seconds(-5)),
        ("ttl", seconds(601)),
        ("ttl", seconds(i64::MAX)),
    ];
    for (field, request) in bad {
        let message = format!("{request:?}");
        let rejected = cluster
            .registration(1)
            .register(request)
            .await
            .expect_err(&message);
        assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected:?}");
        assert!(
            rejected.message().starts_with(field),
            "{field}: {rejected:?}"
        );
    }
    let services = cluster.operator().list_services().await.expect("list");
    assert_eq!(services.services, vec![]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_shift_error_identifies_the_field() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let before = weights(&cluster, "catalog").await;
    let weighted = |weights: &[(&str, u32)]| WireShift {
        service: "catalog".to_owned(),
        target: Some(service_shift::Target::Weights(Weights {
            weights: weights
                .iter()
                .map(|(group, basis_points)| GroupWeight {
                    group: (*group).to_owned(),
                    basis_points: *basis_points,
                })
                .collect(),
        })),
        ..WireShift::default()
    };
    let one = |shift| ShiftRequest {
        shifts: vec![shift],
        options: None,
    };
    let good = weighted(&[("v1", 5_000), ("v2", 5_000)]);
    let noted = |options| ShiftRequest {
        shifts: vec![good.clone()],
        options: Some(options),
    };
    let bad = [
        (
            Code::InvalidArgument,
            "sum",
            one(weighted(&[("v1", 5_000), ("v2", 4_999)])),
        ),
        (
            Code::InvalidArgument,
            "weights",
            one(weighted(&[("v1", 20_000)])),
        ),
        (
            Code::InvalidArgument,
            "weights",
            one(weighted(&[("v1", u32::MAX), ("v2", 10_001)])),
        ),
        (Code::InvalidArgument, "weights", one(weighted(&[]))),
        (
            Code::InvalidArgument,
            "duplicate groups",
            one(weighted(&[("v1", 5_000), ("v1", 5_000)])),
        ),
        (
            Code::InvalidArgument,
            "weights.group",
            one(weighted(&[("v 1", 10_000)])),
        ),
        (
            Code::NotFound,
            "v9",
            one(weighted(&[("v1", 5_000), ("v9", 5_000)])),
        ),
        (
            Code::InvalidArgument,
            "target",
            one(WireShift {
                target: None,
                ..good.clone()
            }),
        ),
        (
            Code::NotFound,
            "basket",
            one(WireShift {
                service: "basket".to_owned(),
                ..good.clone()
            }),
        ),
        (
            Code::InvalidArgument,
            "shifts",
            ShiftRequest {
                shifts: vec![],
                options: None,
            },
        ),
        (
            Code::InvalidArgument,
            "shifts",
            ShiftRequest {
                shifts: vec![good.clone(); 65],
                options: None,
            },
        ),
        (
            Code::InvalidArgument,
            "duplicate services",
            ShiftRequest {
                shifts: vec![good.clone(); 2],
                options: None,
            },
        ),
        (
            Code::InvalidArgument,
            "options.reason",
            noted(WireOptions {
                reason: "x".repeat(513),
                ..WireOptions::default()
            }),
        ),
        (
            Code::InvalidArgument,
            "options.actor",
            noted(WireOptions {
                actor: "x".repeat(129),
                ..WireOptions::default()
            }),
        ),
        (
            Code::InvalidArgument,
            "options.request_id",
            noted(WireOptions {
                request_id: "x".repeat(65),
                ..WireOptions::default()
            }),
        ),
    ];
    for (code, word, request) in bad {
        let message = format!("{request:?}");
        let rejected = cluster.routing(1).shift(request).await.expect_err(&message);
        assert_eq!(rejected.code(), code, "{rejected:?}");
        assert!(rejected.message().contains(word), "{word}: {rejected:?}");
    }
    assert_eq!(weights(&cluster, "catalog").await, before);
    let unknown = GetRouteRequest {
        service: "basket".to_owned(),
    };
    let rejected = cluster
        .routing(1)
        .get_route(unknown)
        .await
        .expect_err("unknown");
    assert_eq!(rejected.code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_above_1_mib_is_rejected() {
    let cluster = Cluster::start(1).await;
    for (kib, expected) in [(1_000, Code::InvalidArgument), (1_050, Code::OutOfRange)] {
        let mut large = instance("a", "v1");
        large
            .metadata
            .insert("key".to_owned(), "x".repeat(kib << 10));
        let request = RegisterRequest {
            service: "catalog".to_owned(),
            instance: Some(large),
            ..RegisterRequest::default()
        };

        let rejected = cluster.registration(1).register(request).await;
        assert_eq!(rejected.expect_err("too large").code(), expected);
    }
}
