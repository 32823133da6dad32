//! Instances that crash with requests in flight.

use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use futures_util::future::join_all;
use trimtab_tests::eventually::eventually;

use crate::clients::{Http, Kind, assert_no_failures, load};
use crate::servers::Server;

async fn three_instances(kind: Kind) -> (Vec<Server>, Http) {
    let servers = join_all((0..3).map(|_| Server::node())).await;
    let addresses: Vec<&str> = servers.iter().map(|server| &*server.address).collect();
    let http = Http::new(kind, &addresses).await;
    (servers, http)
}

async fn count_crashed(servers: &[Server]) -> usize {
    let mut crashed = 0;
    for server in servers {
        let http = Http::new(Kind::Plain, &[&server.address]).await;
        crashed += usize::from(http.get("/").await.is_err());
    }
    crashed
}

#[tokio::test]
async fn poisonous_post_crashes_one_instance() {
    for kind in [Kind::Plain, Kind::Trimtab] {
        let (servers, http) = three_instances(kind).await;
        http.post("/crash", "").await.unwrap_err();
        assert_eq!(count_crashed(&servers).await, 1, "{kind:?}");
    }
}

/// Unlike reqwest, the crate deliberately retries a GET once. The next test shows the benefit.
#[tokio::test]
async fn poisonous_get_crashes_one_more_instance_than_with_reqwest() {
    for (kind, expected) in [(Kind::Plain, 1), (Kind::Trimtab, 2)] {
        let (servers, http) = three_instances(kind).await;
        http.get("/slow").await.unwrap();

        http.get("/crash").await.unwrap_err();
        assert_eq!(count_crashed(&servers).await, expected, "{kind:?}");
    }
}

#[tokio::test]
async fn get_requests_survive_an_instance_crash_under_load() {
    assert_no_failures(async |kind| {
        let (mut servers, http) = three_instances(kind).await;
        let victim = &mut servers[0];

        let requests = load(300, Duration::from_millis(10), || http.get("/slow"));
        let kill = async {
            let get = async || http.get("/slow").await.unwrap();
            eventually("traffic", get, |address| *address == victim.address).await;
            victim.process.kill();
        };
        tokio::join!(requests, kill).0
    })
    .await;
}

#[tokio::test]
async fn hypers_error_is_among_the_sources_of_a_transport_error() {
    for kind in [Kind::Plain, Kind::Trimtab] {
        let server = Server::node().await;
        let http = Http::new(kind, &[&server.address]).await;

        let error = http.post("/crash", "").await.unwrap_err();
        let error: &(dyn Error + 'static) = &*error;
        let mut sources = successors(Some(error), |&error| error.source());
        assert!(
            sources.any(|source| source.is::<hyper::Error>()),
            "{kind:?}: {error:?}"
        );
    }
}
