//! Fake callers that send a synthetic load report every second. Each service has one caller per
//! replica.

use std::time::Duration;

use tokio::sync::mpsc::{self, Sender};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use trimtab_proto::latency::Latencies;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind;
use trimtab_proto::v1::{
    GroupLoad, Hello, InstanceLoad, LoadReports, Subscribe, WatchRequest, WatchResponse,
};

use super::{REPLICAS, Service};
use crate::counting_channel::Channels;
use crate::error::{Error, Result};

const SERVICES_PER_CALLER: usize = 20;
/// Requests per group in each report, with latencies of 1 to 100 ms and one error.
const REQUESTS_PER_REPORT: u64 = 100;

/// Starts callers for every service on every replica. The returned tasks only exit on error.
pub(super) async fn start(
    channels: &Channels,
    all_services: &[Service],
) -> Result<JoinSet<Result<()>>> {
    let mut tasks = JoinSet::new();
    for (number, services) in all_services.chunks(SERVICES_PER_CALLER).enumerate() {
        for replica in 0..REPLICAS {
            let hello = Hello {
                caller_id: format!("caller-{number}-{replica}"),
                ..Hello::default()
            };
            start_one(&mut tasks, channels.get(replica), hello, services.to_vec()).await?;
        }
    }
    Ok(tasks)
}

/// Spawns the tasks for one caller, which may watch at most 20 services.
pub(super) async fn start_one(
    tasks: &mut JoinSet<Result<()>>,
    channel: Channel,
    hello: Hello,
    services: Vec<Service>,
) -> Result<()> {
    let (sender, receiver) = mpsc::channel(1 + SERVICES_PER_CALLER);
    send(&sender, Kind::Hello(Hello { secret: 1, ..hello })).await?;
    for service in &services {
        let subscribe = Subscribe {
            service: service.name.clone(),
            accepts_deltas: true,
            ..Subscribe::default()
        };
        send(&sender, Kind::Subscribe(subscribe)).await?;
    }

    let responses = DiscoveryClient::new(channel)
        .watch(ReceiverStream::new(receiver))
        .await
        .map_err(Error::call("open a watch"))?;
    tasks.spawn(drain_responses(responses.into_inner()));
    tasks.spawn(send_load_reports(sender, services));
    Ok(())
}

async fn drain_responses(mut responses: Streaming<WatchResponse>) -> Result<()> {
    loop {
        let response = responses.message().await;
        if response
            .map_err(Error::call("read a watch update"))?
            .is_none()
        {
            return Err(Error::Other("watch stream closed unexpectedly".to_owned()));
        }
    }
}

async fn send_load_reports(sender: Sender<WatchRequest>, services: Vec<Service>) -> Result<()> {
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut latencies = Latencies::default();
    for millis in 1..=REQUESTS_PER_REPORT {
        latencies.record(Duration::from_millis(millis));
    }

    for second in 0.. {
        ticks.tick().await;
        let mut reports = LoadReports::default();
        for group in services.iter().flat_map(|service| &service.groups) {
            // Rotate the failing instance so that none of them is an outlier.
            let failing_instance = &group[second % group.len()];
            let instances = group.iter().map(|instance| InstanceLoad {
                instance_id: instance.id.clone(),
                requests: REQUESTS_PER_REPORT.div_ceil(group.len() as u64),
                errors: (instance.id == failing_instance.id).into(),
                ..InstanceLoad::default()
            });
            reports.loads.push(GroupLoad {
                service: failing_instance.service.clone(),
                group: failing_instance.group.clone(),
                requests: REQUESTS_PER_REPORT,
                errors: 1,
                latency_total: Duration::from_millis((1..=REQUESTS_PER_REPORT).sum())
                    .try_into()
                    .ok(),
                last_request_age: Some(prost_types::Duration::default()),
                latency_buckets: latencies.to_counts(),
                in_flight: 5,
                instances: instances.collect(),
                ..GroupLoad::default()
            });
        }
        send(&sender, Kind::LoadReports(reports)).await?;
    }
    Ok(())
}

async fn send(sender: &Sender<WatchRequest>, kind: Kind) -> Result<()> {
    sender
        .send(WatchRequest { kind: Some(kind) })
        .await
        .map_err(Error::other("send a watch request"))
}
