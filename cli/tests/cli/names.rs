//! Tests real-world names, which can contain uppercase letters or dots and be as long as a Pod
//! name.

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::RecordType;
use trimtab_client::Client;

use trimtab_tests::harness::Harness;

use crate::other_protocols::{dns_query, ports};
use crate::process::{TRIMTAB, run};

const GROUP: &str = "1.4.0-SNAPSHOT";

#[test]
fn names_preserve_case_and_lookups_ignore_it() {
    let registry = Harness::replicas(1).ports(&["dns"]).spawn(TRIMTAB);
    let id = format!("Pod-{}", "x".repeat(249));
    let register = [
        "register",
        "catalog",
        GROUP,
        "127.0.0.1:9041",
        "--check=none",
    ];
    let flags = ["--id", &id, "--zone", "AZ1"];
    let instance = registry.start_command(&[&register[..], &flags].concat());
    instance.line();

    let by_name = "1.4.0-Snapshot.Catalog";
    for name in ["catalog", by_name] {
        let resolved = registry.json(&["resolve", name]);
        let found = &resolved["instances"][0];
        assert_eq!(found["id"], id);
        assert_eq!(found["group"], GROUP);
        assert_eq!(found["zone"], "AZ1");
    }
    let dns = registry.port(1, "dns");
    let response = dns_query(dns, &format!("{by_name}.trimtab."), RecordType::SRV);
    assert_eq!(ports(&response), [9041]);
    let parent = dns_query(dns, "0-snapshot.catalog.trimtab.", RecordType::A);
    assert_eq!(parent.metadata.response_code, ResponseCode::NoError);

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::builder().caller_id(&id).zone("AZ1");
        let client = client.endpoints(&registry.endpoints()).build().unwrap();
        let _picker = client.picker(by_name).connect().await.unwrap();
    });

    let other = registry.run(&[
        "register",
        "catalog",
        "1.4.0-snapshot",
        "127.0.0.1:9042",
        "--check=none",
    ]);
    assert_eq!(other.code, Some(2), "{}", other.stderr);
    assert!(other.stderr.contains(GROUP), "{}", other.stderr);
}

#[test]
fn cert_issue_rejects_invalid_service_name() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", directory.path().display());
    let created = run(&["cert", "cluster", "localhost", "--out", &path("certs")]);
    assert_eq!(created.code, Some(0), "{}", created.stderr);
    let (ca, out, long) = (path("certs/ca"), path("out"), "a".repeat(64));
    for name in ["Catalog", "shop.cart", "trimtab", "a@b", "{name}", &long] {
        let role = format!("service/{name}");
        let done = run(&["cert", "issue", &role, "--ca", &ca, "--out", &out]);
        assert_eq!(done.code, Some(2), "{name}: {}", done.stderr);
        assert!(done.stderr.contains("[a-z0-9_-]"), "{}", done.stderr);
    }
}
