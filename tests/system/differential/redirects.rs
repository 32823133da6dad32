//! Redirects and default headers.

use serde_json::{Map, Value};
use trimtab_client::Client;
use trimtab_tests::cluster::Cluster;

use crate::clients::{Http, Kind};
use crate::servers::Server;

#[tokio::test]
async fn post_follows_a_trailing_slash_redirect() {
    let server = Server::fastapi(None).await;
    for kind in [Kind::Plain, Kind::Trimtab] {
        let http = Http::new(kind, &[&server.address]).await;
        assert_eq!(
            http.post("/orders", "tea").await.unwrap(),
            "tea",
            "{kind:?}"
        );
    }
}

#[tokio::test]
async fn post_follows_a_trailing_slash_redirect_over_tls() {
    let cluster = Cluster::start_secure(1).await;
    let certificate = cluster.certificates().dir_for("service/app");
    let server = Server::fastapi(Some(&certificate)).await;

    let client = Client::builder().endpoints(&cluster.endpoints());
    let client = client.tls_dir(certificate).build().unwrap();
    let registration = client.register("app", "v1", &server.address).tls(true);
    let _registration = registration.start().await.unwrap();

    let response = Http::through(&client).post("/orders", "tea").await;
    assert_eq!(response.unwrap(), "tea");
}

#[tokio::test]
async fn redirect_that_includes_the_port_is_followed() {
    let directives = "location /old { return 308 /new; } location /new { return 200 moved; }";
    let server = Server::nginx("", directives).await;

    for kind in [Kind::Plain, Kind::Trimtab] {
        let http = Http::new(kind, &[&server.address]).await;
        assert_eq!(http.post("/old", "").await.unwrap(), "moved", "{kind:?}");
    }
}

#[tokio::test]
async fn only_the_host_and_user_agent_headers_differ() {
    let server = Server::node().await;
    let headers = async |kind, body| {
        let http = Http::new(kind, &[&server.address]).await;
        let json = http.post("/headers", body).await.unwrap();
        let mut headers: Map<String, Value> = serde_json::from_str(&json).unwrap();
        headers.retain(|name, _| name != "host" && name != "user-agent");
        headers
    };

    for body in ["", "order"] {
        let expected = headers(Kind::Plain, body).await;
        assert_eq!(headers(Kind::Trimtab, body).await, expected);
    }
}
