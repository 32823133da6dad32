//! Fake implementation of `trimtab.v1.Discovery`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1 as wire;
use wire::discovery_server::Discovery;
use wire::watch_request::Kind as RequestKind;
use wire::watch_response::Kind as ResponseKind;

use crate::fake_service::FakeService;
use crate::state::Shared;

/// Maximum number of queued responses per stream.
const SEND_BUFFER_SIZE: usize = 64;

pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Serves the views of the published services.
#[derive(Debug)]
pub(crate) struct FakeDiscovery(pub(crate) Arc<Shared>);

/// The server side of a watch stream.
struct Session {
    shared: Arc<Shared>,
    sender: mpsc::Sender<Result<wire::WatchResponse, Status>>,
    /// The stream's ID, assigned when the client sends `Hello`.
    stream_id: Option<u64>,
    /// The last revision sent for each subscribed service.
    sent_revisions: BTreeMap<String, u64>,
}

/// The client disconnected or violated the protocol.
struct StreamEnded;

#[tonic::async_trait]
impl Discovery for FakeDiscovery {
    type WatchStream = ResponseStream<wire::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<wire::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, receiver) = mpsc::channel(SEND_BUFFER_SIZE);
        let session = Session {
            shared: Arc::clone(&self.0),
            sender,
            stream_id: None,
            sent_revisions: BTreeMap::new(),
        };
        tokio::spawn(session.run(request.into_inner()));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn resolve(
        &self,
        request: Request<wire::ResolveRequest>,
    ) -> Result<Response<wire::ResolveResponse>, Status> {
        let service = request.into_inner().service;
        let state = self.0.state();
        let view = state.service(&service).map(FakeService::encode_view);
        let update =
            view.ok_or_else(|| Status::not_found(format!("service {service} is not registered")))?;
        Ok(Response::new(wire::ResolveResponse {
            result: Some(wire::resolve_response::Result::View(update)),
            possibly_stale: false,
        }))
    }

    async fn list_services(
        &self,
        request: Request<wire::ListServicesRequest>,
    ) -> Result<Response<wire::ListServicesResponse>, Status> {
        let after = request.into_inner().after;
        let state = self.0.state();
        let services = state
            .services()
            .filter(|service| *service.name() > *after)
            .map(|service| wire::ServiceSummary {
                service: service.name().to_owned(),
                revision: service.revision(),
                instances: service.instances().count() as u32,
                ..wire::ServiceSummary::default()
            });
        Ok(Response::new(wire::ListServicesResponse {
            services: services.collect(),
            more: false,
            possibly_stale: false,
        }))
    }
}

impl Session {
    /// Runs until either side closes the stream.
    async fn run(mut self, mut requests: Streaming<wire::WatchRequest>) {
        let mut published = self.shared.published.subscribe();
        loop {
            let result = tokio::select! {
                () = self.sender.closed() => break,
                request = requests.message() => match request {
                    Ok(Some(wire::WatchRequest { kind: Some(kind) })) => {
                        self.on_request(kind).await
                    }
                    Ok(Some(_)) => Ok(()),
                    Ok(None) | Err(_) => break,
                },
                changed = published.changed() => match changed {
                    Ok(()) => self.send_changes().await,
                    Err(_) => break,
                },
            };
            if result.is_err() {
                break;
            }
        }

        if let Some(stream_id) = self.stream_id {
            self.shared.update(|state| state.remove_caller(stream_id));
        }
    }

    async fn on_request(&mut self, request: RequestKind) -> Result<(), StreamEnded> {
        let Some(stream_id) = self.stream_id else {
            let RequestKind::Hello(hello) = request else {
                let status = Status::invalid_argument("the first message must be hello");
                let _ = self.sender.send(Err(status)).await;
                return Err(StreamEnded);
            };

            let (stream_id, welcome) = self.shared.update(|state| state.add_caller(hello));
            self.stream_id = Some(stream_id);
            return self.send(ResponseKind::Welcome(welcome)).await;
        };

        let shared = Arc::clone(&self.shared);
        match request {
            RequestKind::Subscribe(subscribe) => self.on_subscribe(stream_id, subscribe).await?,
            RequestKind::Unsubscribe(unsubscribe) => {
                self.sent_revisions.remove(&unsubscribe.service);
                shared.update(|state| state.unsubscribe_caller(stream_id, &unsubscribe.service));
            }
            RequestKind::Ack(ack) => shared.update(|state| state.record_ack(stream_id, &ack)),
            RequestKind::LoadReports(reports) => {
                shared.update(|state| state.record_load_reports(reports))
            }
            RequestKind::Hello(_) => return Err(StreamEnded),
        }
        Ok(())
    }

    /// Sends the service's view, or `Unchanged` if the caller already has it.
    async fn on_subscribe(
        &mut self,
        stream_id: u64,
        request: wire::Subscribe,
    ) -> Result<(), StreamEnded> {
        let response = self.shared.update(|state| {
            state.subscribe_caller(stream_id, &request.service);
            state.view_response(&request.service)
        });
        self.sent_revisions
            .insert(request.service.clone(), revision(&response));

        let is_unchanged = matches!(&response, ResponseKind::View(view)
            if view.revision == request.known_revision && view.checksum == request.known_checksum);
        if !is_unchanged {
            return self.send(response).await;
        }

        let unchanged = wire::Unchanged {
            service: request.service,
            revision: request.known_revision,
        };
        self.send(ResponseKind::Unchanged(unchanged)).await
    }

    /// Sends the views that have changed since they were last sent.
    async fn send_changes(&mut self) -> Result<(), StreamEnded> {
        let services: Vec<String> = self.sent_revisions.keys().cloned().collect();
        for service in services {
            let response = self.shared.state().view_response(&service);
            let current_revision = revision(&response);
            let sent_revision = self.sent_revisions.insert(service, current_revision);
            if sent_revision != Some(current_revision) {
                self.send(response).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, kind: ResponseKind) -> Result<(), StreamEnded> {
        let response = wire::WatchResponse {
            kind: Some(kind),
            possibly_stale: false,
        };
        self.sender
            .send(Ok(response))
            .await
            .map_err(|_| StreamEnded)
    }
}

/// Returns the view's revision, or 0 if the service isn't registered.
fn revision(response: &ResponseKind) -> u64 {
    match response {
        ResponseKind::View(view) => view.revision,
        _ => 0,
    }
}
