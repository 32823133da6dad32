//! Tests support for other Eureka clients: polling without cookies, XML and lenient registration.

use serde_json::{Value, json};

use super::client::{Caller, JSON, instance, register, send, status};
use super::two_releases;

#[test]
fn cookieless_polls_count_as_one_caller_and_delay_teardown() {
    let ((registry, address), mut caller) = (two_releases(), Caller::without_cookies());
    assert_eq!(caller.poll(&address), Ok(vec![(1001, 1)]));
    registry.json(&["switch", "catalog", "v2"]);
    for _ in 0..5 {
        assert_eq!(caller.poll(&address), Ok(vec![(1002, 1)]));
    }
    let status = registry.json(&["status", "catalog"]);
    assert_eq!(status["callers"], 1, "{status:#}");
    assert_eq!(
        status["third_party_callers"][0]["name"],
        "127.0.0.1, ReactorNetty"
    );
    let rejection = registry.run(&["teardown", "catalog", "v1"]).stderr;
    assert!(rejection.contains("haven't acknowledged"), "{rejection}");
}

#[test]
fn delta_only_client_raises_alarm() {
    let (registry, address) = two_releases();
    for request in ["GET /", "GET /delta", "GET /delta"] {
        assert_eq!(send(&address, request, JSON, "").status, 200);
    }
    registry.until(&["status", "catalog"], |status| {
        let alarms = status["alarms"].to_string();
        alarms.contains("127.0.0.1") && alarms.contains("shouldUseDelta")
    });
}

#[test]
fn cookieless_client_never_gets_partial_list_after_data_loss() {
    let (mut registry, _) = two_releases();
    registry.lose_data(1);
    registry.start(&[1]);
    let address = registry.port(1, "eureka");
    assert_eq!(status(address, "GET /"), 503);
    let _exported = registry.register("shared-db", "v1", "a", "127.0.0.1:1009");
    for user_agent in ["", "user-agent: Apache-HttpClient/5.6\r\n"] {
        assert_eq!(
            send(address, "GET /vips/catalog", user_agent, "").status,
            503
        );
    }
    assert_eq!(status(address, "PUT /CATALOG/host:1001"), 404);
    register(address, &instance("catalog", "v1", 1001));
    for request in ["GET /", "GET /delta", "GET /CART", "GET /vips/catalog"] {
        assert_eq!(status(address, request), 503, "{request}");
    }
    let all = vec![(1001, 1), (1009, 1)];
    assert_eq!(Caller::default().poll(address), Ok(all));
}

#[test]
fn instances_are_registered_and_listed_in_xml() {
    let (_registry, address) = two_releases();
    let xml = r#"<?xml version="1.0"?><instance><instanceId>a</instanceId><app>CART</app>
        <hostName>127.0.0.1</hostName><port enabled="true">1003</port><overriddenstatus/>
        <metadata><team>a &amp; b</team><no:name>c</no:name></metadata></instance>"#;
    assert_eq!(send(&address, "POST /CART", "", xml).status, 204);
    for request in ["GET /", "GET /CART", "GET /vips/cart", "GET /CART/a"] {
        let body = send(&address, request, "", "").body;
        assert!(
            body.contains(r#"<port enabled="true">1003</port>"#),
            "{body}"
        );
        assert!(body.contains("<team>a &amp; b</team>"), "{body}");
        assert!(
            !body.contains("no:name") && !body.contains("1002"),
            "{body}"
        );
    }
    let cart: Value = serde_json::from_str(&send(&address, "GET /CART", JSON, "").body).unwrap();
    assert_eq!(
        cart["application"]["instance"][0]["metadata"]["no:name"],
        "c"
    );
    assert_eq!(status(&address, "GET /UNKNOWN"), 404);
}

#[test]
fn invalid_metadata_is_dropped_and_reported() {
    let (registry, address) = two_releases();
    let mut odd = instance("cart", "v1", 1003);
    odd["metadata"] = json!({
        "commit": "two\nlines", "long": "x".repeat(600), "team": "shop", "weight": "0", "zone": "a b",
    });
    register(&address, &odd);
    let resolved = registry.json(&["resolve", "cart"]).to_string();
    assert!(resolved.contains(r#""team":"shop""#), "{resolved}");
    assert!(
        resolved.contains(r#""trimtab.eureka.dropped":"weight,zone,commit,long""#),
        "{resolved}"
    );
}

#[test]
fn reregistering_without_timestamps_clears_status_override() {
    let (_registry, address) = two_releases();
    let mut process = instance("catalog", "v2", 1003);
    (
        process["lastUpdatedTimestamp"],
        process["lastDirtyTimestamp"],
    ) = (Value::Null, Value::Null);
    let is_drained = || {
        send(&address, "GET /CATALOG/host:1003", "", "")
            .body
            .contains("OUT_OF_SERVICE")
    };
    register(&address, &process);
    status(
        &address,
        "PUT /CATALOG/host:1003/status?value=OUT_OF_SERVICE",
    );
    assert!(is_drained());
    register(&address, &process);
    assert!(!is_drained());
}
