//! Servers that are alive, but can't keep up for a while.

use std::future::pending;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::sleep;
use trimtab_client::Client;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::process::Signal;
use trimtab_tls::Expected;
use trimtab_tls::connect::handshake;

use crate::clients::{Http, Kind, assert_no_failures, load};
use crate::sandbox;
use crate::servers::Server;

#[test]
fn five_second_pause_at_100_requests_per_second_fails_nothing() {
    let test = assert_no_failures(async |kind| {
        let server = Server::node().await;
        let http = Http::new(kind, &[&server.address]).await;
        http.get("/").await.unwrap();

        let requests = load(900, Duration::from_millis(10), || http.post("/", "order"));
        let pause = async {
            server.process.signal(Signal::STOP);
            sleep(Duration::from_secs(5)).await;
            server.process.signal(Signal::CONT);
        };
        tokio::join!(requests, pause).0
    });
    sandbox::run("ulimit -n 4096", test);
}

#[tokio::test]
async fn uploads_can_queue_at_a_server_that_is_not_reading_yet() {
    assert_no_failures(async |kind| {
        let server = Server::gunicorn().await;
        let http = Http::new(kind, &[&server.address]).await;

        let body = "x".repeat(200_000);
        let failures = load(6, Duration::ZERO, || http.post("/", &body)).await;
        // SIGKILL would orphan the worker.
        server.process.terminate();
        failures
    })
    .await;
}

#[test]
fn requests_beyond_the_connection_limit_wait_their_turn() {
    sandbox::run("ulimit -n 128", async {
        let server = Server::node().await;

        // Run the clients sequentially, since they share the file descriptor limit.
        for kind in [Kind::Plain, Kind::Trimtab] {
            let http = Http::new(kind, &[&server.address]).await;
            let failures = load(100, Duration::ZERO, || http.post("/slow", "")).await;
            assert_eq!(failures.first(), None, "{kind:?}");
        }
    });
}

/// Uses the crate as the server too. The baseline is plain rustls, which doesn't pace connections.
#[test]
fn burst_of_tls_handshakes_succeeds_with_1024_file_descriptors() {
    sandbox::run("ulimit -n 1024", async {
        let cluster = Cluster::start_secure(1).await;
        let client = Client::builder()
            .endpoints(&cluster.endpoints())
            .tls_dir(cluster.certificates().dir_for("service/app"))
            .build()
            .unwrap();

        let instance = client.instance("app").group("v1").shutdown_on(pending());
        let instance = instance.bind("127.0.0.1:0").await.unwrap();
        let address = instance.local_addr();
        let app = axum::Router::new().fallback("ok");
        tokio::spawn(instance.serve(|incoming, _| axum::serve(incoming, app).into_future()));

        let credentials = cluster.certificates().credentials("service/app");
        let connect = || {
            let config = credentials.current().client_config(Expected::HostName);
            async move {
                let socket = TcpStream::connect(address).await?;
                // Simulate network latency so that the handshakes overlap.
                sleep(Duration::from_millis(100)).await;
                handshake(socket, "localhost", config.unwrap()).await
            }
        };
        assert_eq!(load(200, Duration::ZERO, connect).await.first(), None);

        let http = Http::through(&client);
        eventually("an instance", async || http.get("/").await, Result::is_ok)
            .await
            .unwrap();
        let failures = load(200, Duration::ZERO, || http.post("/", "order")).await;
        assert_eq!(failures.first(), None);
    });
}
