//! Tests how Envoy routes requests by their Host header.

use std::net::TcpStream;
use std::path::Path;

use trimtab_tests::address::unused_address;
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
    let test_env = fixture.test_env(installs);
    let decide = |verb, namespace| {
        test_env
            .registry
            .stdout(&["source", verb, "catalog", namespace])
    };
    decide("allow", "west/catalog");
    let ingress = unused_address().to_string();
    let flags = [
        "--gateway=east/catalog",
        "--host=catalog=www.example.com",
        "--ingress-listen",
        &ingress,
    ];
    let gateway = Edge::start_with(&test_env, "gateway", &flags);
    let get = |host| plain::get(gateway.address(), host, &[]).outcome();
    let wait_for =
        |outcome: &str| wait_until(outcome, || (get("catalog") == outcome).then_some(()));
    assert_eq!([get("catalog"), get("www.example.com")], ["404"; 2]);

    decide("allow", "east/catalog");
    wait_for("v1");
    for host in [
        "catalog.catalog",
        "catalog.catalog.svc:80",
        "catalog.catalog.svc.cluster.local.",
        "www.example.com",
    ] {
        assert_eq!(get(host), "v1", "{host}");
    }
    for host in ["v1.catalog", "catalog.other.svc", "127.0.0.1"] {
        assert_eq!(get(host), "404", "{host}");
    }

    wait_until("the port for an ingress", || {
        TcpStream::connect(&ingress).ok()
    });
    for (host, outcome) in [
        ("www.example.com", "v1"),
        ("catalog", "404"),
        ("catalog.catalog.svc", "404"),
    ] {
        for headers in [
            &[][..],
            &["trimtab-ingress:", "connection: trimtab-ingress"],
        ] {
            assert_eq!(
                plain::get(&ingress, host, headers).outcome(),
                outcome,
                "{host}"
            );
        }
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
    wait_for("404");
}
