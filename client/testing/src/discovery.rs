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
        let found = state.service(&service).map(FakeService::encode_view);
        let update = found
            .ok_or_else(|| Status::not_found(format!("service {service} is not registered")))?;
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
            let keep_running = tokio::select! {
                () = self.sender.closed() => false,
                request = requests.message() => match request {
                    Ok(Some(wire::WatchRequest { kind: Some(request) })) => self.on_request(request).await,
                    Ok(Some(_)) => true,
                    Ok(None) | Err(_) => false,
                },
                changed = published.changed() => changed.is_ok() && self.send_changes().await,
            };
            if !keep_running {
                break;
            }
        }

        if let Some(stream_id) = self.stream_id {
            self.shared.update(|state| state.remove_caller(stream_id));
        }
    }

    /// Handles a request, returning `false` if the stream should close.
    async fn on_request(&mut self, request: RequestKind) -> bool {
        let Some(stream_id) = self.stream_id else {
            let RequestKind::Hello(hello) = request else {
                let status = Status::invalid_argument("the first message must be hello");
                let _ = self.sender.send(Err(status)).await;
                return false;
            };

            let (stream_id, welcome) = self.shared.update(|state| state.add_caller(hello));
            self.stream_id = Some(stream_id);
            return self.send(ResponseKind::Welcome(welcome)).await;
        };

        let shared = Arc::clone(&self.shared);
        match request {
            RequestKind::Subscribe(known) => {
                let response = shared.update(|state| {
                    state.subscribe_caller(stream_id, &known.service);
                    state.view_response(&known.service)
                });
                self.sent_revisions
                    .insert(known.service.clone(), revision(&response));

                let is_known = matches!(&response, ResponseKind::View(view)
                    if view.revision == known.known_revision
                        && view.checksum == known.known_checksum);
                let response = if is_known {
                    ResponseKind::Unchanged(wire::Unchanged {
                        service: known.service,
                        revision: known.known_revision,
                    })
                } else {
                    response
                };
                return self.send(response).await;
            }
            RequestKind::Unsubscribe(unsubscribe) => {
                self.sent_revisions.remove(&unsubscribe.service);
                shared.update(|state| state.unsubscribe_caller(stream_id, &unsubscribe.service));
            }
            RequestKind::Ack(ack) => shared.update(|state| state.record_ack(stream_id, &ack)),
            RequestKind::LoadReports(reports) => {
                shared.update(|state| state.record_load_reports(reports))
            }
            RequestKind::Hello(_) => return false,
        }
        true
    }

    /// Sends any changed views, returning `false` if the stream has closed.
    async fn send_changes(&mut self) -> bool {
        let services: Vec<String> = self.sent_revisions.keys().cloned().collect();
        for service in services {
            let response = self.shared.state().view_response(&service);
            let newest = revision(&response);
            if self.sent_revisions.insert(service, newest) != Some(newest)
                && !self.send(response).await
            {
                return false;
            }
        }
        true
    }

    async fn send(&self, kind: ResponseKind) -> bool {
        let response = wire::WatchResponse {
            kind: Some(kind),
            possibly_stale: false,
        };
        self.sender.send(Ok(response)).await.is_ok()
    }
}

/// Returns the view's revision, or 0 if the service isn't registered.
fn revision(response: &ResponseKind) -> u64 {
    match response {
        ResponseKind::View(view) => view.revision,
        _ => 0,
    }
}
