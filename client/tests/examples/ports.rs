//! Tests the `multiple_ports` example, which has a separate admin port.

use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::process::{Process, example};
use trimtab_tests::traffic::get;

use crate::{Example, fetch};

#[tokio::test(flavor = "multi_thread")]
async fn grpc_and_http_share_a_port_and_the_admin_port_shuts_down_with_it() {
    let cluster = Cluster::start(1).await;
    let admin = unused_address();
    let mut command = example("multiple_ports");
    command
        .args([unused_address().to_string(), admin.to_string()])
        .env("TRIMTAB_ENDPOINTS", cluster.endpoints())
        .env("TRIMTAB_GROUP", "v1");
    let server = Example(Process::start_with_lines("multiple_ports", command));
    server.expect_line(&["INFO", "registered"]);

    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    assert_eq!(get(&catalog, 7).await.unwrap().title, "item 7");

    let http = client.http().build_reqwest().unwrap();
    let response = http.get("http://catalog.trimtab/hello").send().await;
    assert_eq!(response.unwrap().text().await.unwrap(), "hello");

    fetch(&format!("http://{admin}/ready")).await.unwrap();
    let metrics = fetch(&format!("http://{admin}/metrics")).await.unwrap();
    assert_eq!(metrics, "catalog_lookups_total 1\n");

    // If either server ignored the signal, the grace period would expire with a warning.
    server.terminate();
    server.expect_line(&["drained"]);
    assert!(server.0.line().contains("stopped"));
    server.assert_exits_cleanly();
}
