//! Fake callers that ack their views and send a load report every second. Each service has one.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind;
use trimtab_proto::v1::{
    Ack, GroupLoad, Hello, LoadReports, Subscribe, WatchRequest, WatchResponse, watch_response,
};

use super::REPLICAS;
use crate::backends::Cluster;
use crate::counting_channel::Channels;
use crate::error::{Error, Result};
use crate::fixtures::group_name;

const SERVICES_PER_CALLER: usize = 20;
const CALLERS_PER_CONNECTION: usize = 50;
/// Requests per service in each report. One of them fails even if the service is healthy.
const REQUESTS_PER_REPORT: u64 = 100;

struct Caller {
    services: Vec<String>,
    /// The services that fail every request.
    failing: watch::Receiver<BTreeSet<String>>,
    requests: mpsc::UnboundedSender<WatchRequest>,
}

/// Spawns the callers, spread over all replicas. Their tasks only exit on error.
pub(super) async fn start(
    tasks: &mut JoinSet<Result<()>>,
    cluster: &Cluster<'_>,
    services: &[String],
    failing: &watch::Sender<BTreeSet<String>>,
) -> Result<()> {
    let connections = services
        .len()
        .div_ceil(SERVICES_PER_CALLER * CALLERS_PER_CONNECTION);
    let options = cluster.connection_options(connections.next_multiple_of(REPLICAS));
    let channels = Channels::open(&options).await?;

    for (number, services) in services.chunks(SERVICES_PER_CALLER).enumerate() {
        let (requests, receiver) = mpsc::unbounded_channel();
        let caller = Caller {
            services: services.to_vec(),
            failing: failing.subscribe(),
            requests,
        };
        caller.subscribe(number)?;

        let responses = open(channels.get(number), receiver).await?;
        tasks.spawn(caller.run(responses));
    }
    Ok(())
}

async fn open(
    channel: Channel,
    requests: mpsc::UnboundedReceiver<WatchRequest>,
) -> Result<Streaming<WatchResponse>> {
    let response = DiscoveryClient::new(channel)
        .watch(UnboundedReceiverStream::new(requests))
        .await
        .map_err(Error::call("open a watch"))?;
    Ok(response.into_inner())
}

impl Caller {
    fn subscribe(&self, number: usize) -> Result<()> {
        self.send(Kind::Hello(Hello {
            caller_id: format!("caller-{number}"),
            secret: 1,
            ..Hello::default()
        }))?;
        for service in &self.services {
            self.send(Kind::Subscribe(Subscribe {
                service: service.clone(),
                ..Subscribe::default()
            }))?;
        }
        Ok(())
    }

    async fn run(self, mut responses: Streaming<WatchResponse>) -> Result<()> {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.report_load()?,
                response = responses.message() => {
                    self.acknowledge(response.map_err(Error::call("read a watch update"))?)?;
                }
            }
        }
    }

    /// Acks each view, since every service would otherwise have an alarm about lagging callers.
    fn acknowledge(&self, response: Option<WatchResponse>) -> Result<()> {
        let Some(response) = response else {
            return Err(Error::Other("watch stream closed unexpectedly".to_owned()));
        };
        let Some(watch_response::Kind::View(view)) = response.kind else {
            return Ok(());
        };
        self.send(Kind::Ack(Ack {
            service: view.service,
            revision: view.revision,
        }))
    }

    fn report_load(&self) -> Result<()> {
        let failing = self.failing.borrow();
        let mut reports = LoadReports::default();
        for service in &self.services {
            let is_failing = failing.contains(service);
            reports.loads.push(GroupLoad {
                service: service.clone(),
                group: group_name(0),
                requests: REQUESTS_PER_REPORT,
                errors: if is_failing { REQUESTS_PER_REPORT } else { 1 },
                last_request_age: Some(prost_types::Duration::default()),
                ..GroupLoad::default()
            });
        }
        self.send(Kind::LoadReports(reports))
    }

    fn send(&self, kind: Kind) -> Result<()> {
        self.requests
            .send(WatchRequest { kind: Some(kind) })
            .map_err(Error::other("send a watch request"))
    }
}
