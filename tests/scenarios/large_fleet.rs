//! Alarms in a registry with too many services to refresh them all every 5 seconds.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trimtab_proto::v1::watch_request::Kind;
use trimtab_proto::v1::{GroupLoad, Instance, LoadReports, RegisterRequest};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;
use trimtab_tests::watch_stream::Watch;

const SERVICES: usize = 3_000;

#[derive(Clone, Debug, Default)]
struct Metrics {
    /// When all services were last refreshed.
    refreshed_at: Option<String>,
    error_rate_alarms: usize,
}

async fn scrape(address: SocketAddr) -> Metrics {
    let mut stream = TcpStream::connect(address).await.expect("connected");
    let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("read");

    let refreshed_at = response
        .lines()
        .find(|line| line.starts_with("trimtab_status_timestamp_seconds"));
    Metrics {
        refreshed_at: refreshed_at.map(str::to_owned),
        error_rate_alarms: response.matches(r#"kind="high_error_rate""#).count(),
    }
}

fn registration(number: usize) -> RegisterRequest {
    RegisterRequest {
        service: format!("s{number}"),
        instance: Some(Instance {
            id: "a".to_owned(),
            group: "v1".to_owned(),
            address: format!("s{number}.test:8080"),
            ..Instance::default()
        }),
        ttl: Some(prost_types::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..RegisterRequest::default()
    }
}

/// Reports that every request to `service` failed.
async fn report_outage(watch: &mut Watch, service: String) {
    let view = watch.follow(&service, 1).await;
    watch.ack(&service, view.revision).await;

    let mut reports = LoadReports::default();
    reports.loads.push(GroupLoad {
        service,
        group: "v1".to_owned(),
        requests: 100,
        errors: 100,
        ..GroupLoad::default()
    });
    watch.send(Kind::LoadReports(reports)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_rate_alarm_fires_between_refreshes() {
    let http = unused_address();
    let flags = [format!("--http={http}")];
    let cluster = Harness::replicas(1).flags(&flags).start().await;
    let requests: Vec<_> = (0..SERVICES).map(registration).collect();
    cluster.register_all(1, requests).await;

    // Keep breaking services, so that it doesn't matter when the refreshes happen.
    let mut watch = Watch::open(&cluster, 1, "web").await;
    let mut healthy = 0..SERVICES;
    let mut latest = Metrics::default();
    eventually(
        "a new alarm without a refresh",
        async || {
            let number = healthy.next().expect("a healthy service");
            report_outage(&mut watch, format!("s{number}")).await;
            let before = std::mem::replace(&mut latest, scrape(http).await);
            (before, latest.clone())
        },
        |(before, after)| {
            before.refreshed_at == after.refreshed_at
                && before.error_rate_alarms < after.error_rate_alarms
        },
    )
    .await;
}
