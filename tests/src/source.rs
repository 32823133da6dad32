//! A manually driven source, standing in for the Kubernetes sync controller.

use std::collections::BTreeMap;

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use trimtab_proto::v1::sources_client::SourcesClient;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{
    Instance, InstanceStatus, KnownService, ServiceInstances, SourceInstance, SyncHeartbeat,
    SyncOpen, SyncRequest, SyncResponse, SyncResult,
};

use crate::cluster::address_of;

/// A `Sources.Sync` stream. If the stream closes, methods return its final status as an error.
#[derive(Debug)]
pub struct SourceStream {
    requests: mpsc::UnboundedSender<SyncRequest>,
    responses: Streaming<SyncResponse>,
    /// The latest `KnownService` message received for each service.
    pub known: BTreeMap<String, KnownService>,
}

/// Returns a ready instance in the `shop` namespace.
pub fn pod(group: &str, id: &str) -> SourceInstance {
    SourceInstance {
        instance: Some(Instance {
            id: id.to_owned(),
            group: group.to_owned(),
            address: address_of(id),
            status: InstanceStatus::Ready.into(),
            ..Instance::default()
        }),
        namespace: "shop".to_owned(),
        workload: format!("deployment/catalog-{group}"),
        tls: false,
        last_exit: None,
        keep_attributes: false,
        reason: String::new(),
    }
}

impl SourceStream {
    /// Opens a stream for a source.
    pub async fn open(channel: Channel, source: &str, process: &str) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut client = SourcesClient::new(channel);
        let responses = client.sync(UnboundedReceiverStream::new(receiver)).await?;
        let stream = SourceStream {
            requests,
            responses: responses.into_inner(),
            known: BTreeMap::new(),
        };
        stream.send(Request::Open(SyncOpen {
            source: source.to_owned(),
            process: process.to_owned(),
        }));
        Ok(stream)
    }

    /// Sends a healthy heartbeat and returns whether this is the source's active stream.
    pub async fn heartbeat(&mut self) -> Result<bool, Status> {
        let heartbeat = Request::Heartbeat(SyncHeartbeat {
            problem: String::new(),
            namespaces: ["shop", "test"]
                .map(|name| (name.to_owned(), String::new()))
                .into(),
        });
        match self.round_trip(heartbeat).await? {
            Response::State(state) => Ok(state.active),
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    /// Sends a service's full instance set, echoing the latest `KnownService` message.
    pub async fn sync(
        &mut self,
        service: &str,
        instances: &[SourceInstance],
    ) -> Result<SyncResult, Status> {
        let set = ServiceInstances {
            service: service.to_owned(),
            instances: instances.to_vec(),
            known: self.known.get(service).cloned(),
        };
        match self.round_trip(Request::Instances(set)).await? {
            Response::Result(result) => Ok(result),
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    /// Sends a request, and returns its response.
    pub async fn round_trip(&mut self, request: Request) -> Result<Response, Status> {
        self.send(request);
        loop {
            let message = self.responses.message().await?;
            match message.and_then(|message| message.response) {
                Some(Response::Known(known)) => {
                    let service = known.route.clone().unwrap_or_default().service;
                    self.known.insert(service, known);
                }
                Some(response) => return Ok(response),
                None => return Err(Status::internal("the stream has ended without a status")),
            }
        }
    }

    fn send(&self, request: Request) {
        let request = Some(request);
        // If the stream has closed, the next read reports why.
        let _ = self.requests.send(SyncRequest { request });
    }
}
