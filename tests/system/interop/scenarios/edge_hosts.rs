//! Tests how Envoy routes requests by their Host header.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::{Edge, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;

/// Test cases: the host, its default outcome and its outcome with `--group-names`.
const HOSTS: [(&str, &str, &str); 11] = [
    ("catalog", "v1", "v1"),
    ("Catalog.trimtab:8080", "v1", "v1"),
    ("www.example.com", "v1", "v1"),
    ("public.catalog", "v1", "v1"),
    ("v1.catalog", "404", "v1"),
    ("v2.catalog", "404", "v2"),
    ("V2.catalog.trimtab:8080", "404", "v2"),
    ("v2.catalog.", "404", "404"),
    ("v9.catalog", "404", "404"),
    ("v9.catalog.trimtab:80", "404", "404"),
    ("cart.trimtab", "404", "404"),
];

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "a");
    fixture.add("v2", "b");
    let test_env = fixture.test_env(installs);
    let flags = ["catalog", "--host", "public.catalog", "--group-names"];
    let closed = Edge::start_with(&test_env, "closed", &flags[..3]);
    let open = Edge::start_with(&test_env, "open", &flags);
    let own = Edge::with_own_listener(&test_env, "own", &flags);
    for (host, without, with) in HOSTS {
        let outcomes =
            [&closed, &open, &own].map(|edge| plain::get(edge.address(), host, &[]).outcome());
        assert_eq!(outcomes, [without, with, with], "{host}");
    }
}

pub(crate) fn gateway(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "a");
    fixture.add("v2", "b");
    let test_env = fixture.test_env(installs);
    let decide = |verb, namespace| {
        test_env
            .registry
            .stdout(&["source", verb, "catalog", namespace])
    };
    decide("allow", "west/catalog");
    let flags = [
        "catalog",
        "--gateway",
        "--access-log",
        "--namespace=east/catalog",
    ];
    let gateway = Edge::start_with(&test_env, "gateway", &flags);
    let get = |host| plain::get(gateway.address(), host, &[]).outcome();
    let wait_for =
        |outcome: &str| wait_until(outcome, || (get("catalog") == outcome).then_some(()));
    assert_eq!(
        [get("catalog"), get("ready.trimtab.invalid")],
        ["503", "200"]
    );

    decide("allow", "east/catalog");
    wait_for("v1");
    for host in [
        "cart",
        "cart.trimtab",
        "v2.catalog",
        "127.0.0.1:80",
        "www.example.com",
    ] {
        assert_eq!(get(host), "v1", "{host}");
    }

    // The gateway identifies a caller's release by its source IP address.
    let _pod = test_env
        .registry
        .register("web", "v7", "pod", "127.0.0.1:1");
    let http = test_env.registry.port(1, "http");
    wait_until("requests from web v7", || {
        assert_eq!(get("catalog"), "v1");
        let map = super::dependencies::map(http);
        let mut all = map["dependencies"].as_array()?.iter();
        let found =
            all.find(|own| own["caller_service"] == "web" && own["caller_group"] == "v7")?;
        (found["requests"] != 0 && found["errors"] == 0 && found["latency_mean_ms"].is_number())
            .then_some(())
    });

    decide("deny", "east/catalog");
    wait_for("503");
    decide("allow", "east/catalog");
    wait_for("v1");
}

/// Even on loopback, a gateway's requests may come from external clients.
pub(crate) fn gateway_bucket(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "a");
    fixture.add("v2", "b");
    fixture.admin.weights(&[("v1", 90), ("v2", 10)]);

    let test_env = fixture.test_env(installs);
    let flags = ["catalog", "--gateway", "--keep-bucket-header"];
    let strips = Edge::start_with(&test_env, "strips", &flags[..2]);
    let keeps = Edge::start_with(&test_env, "keeps", &flags);
    let obeys = |edge: &Edge| {
        (0..20).all(|_| plain::get(edge.address(), "any", &["trimtab-bucket: 0"]).outcome() == "v2")
    };
    assert_eq!([&strips, &keeps].map(obeys), [false, true]);
}
