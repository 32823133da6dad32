//! The standard `grpc.health.v1.Health` service, for load balancers and orchestrators.
//!
//! A replica passes its liveness and readiness checks even without a quorum, because it can still
//! serve reads. Otherwise, losing the quorum would make an orchestrator remove or restart every
//! replica at once.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::time::sleep;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::api::Components;

/// Request size limit. It's small because `Watch` holds its request for the life of the stream.
const REQUEST_BYTES_MAX: usize = 1 << 10;

/// How often `Watch` polls for status changes.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(crate) enum HealthService {
    /// The replica has not created or joined a cluster yet.
    Bootstrapping,
    Member(Box<Components>),
}

impl HealthService {
    pub(crate) fn into_server(self) -> HealthServer<Self> {
        HealthServer::new(self).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Evaluates the named check, which the protocol calls a "service".
    fn status(&self, check: &str) -> ServingStatus {
        let ready = match self {
            Self::Member(components) if components.cluster.require_ready().is_ok() => {
                Some(components)
            }
            Self::Member(_) | Self::Bootstrapping => None,
        };

        let is_healthy = match check {
            "liveness" => match self {
                Self::Member(components) => components.cluster.raft.health().borrow().is_live(),
                Self::Bootstrapping => true,
            },
            "" | "readiness" => ready.is_some(),
            "quorum" => ready.is_some_and(|components| !components.cluster.possibly_stale()),
            _ => return ServingStatus::ServiceUnknown,
        };
        if is_healthy {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }

    /// Waits for the status to differ from `sent`. Returns `None` when the replica is stopping, so
    /// that an open stream doesn't delay shutdown.
    async fn next_status(&self, check: &str, sent: Option<ServingStatus>) -> Option<ServingStatus> {
        loop {
            let status = self.status(check);
            if sent != Some(status) {
                return Some(status);
            }
            match self {
                Self::Bootstrapping => sleep(WATCH_INTERVAL).await,
                Self::Member(components) if components.cluster.stop.is_cancelled() => return None,
                Self::Member(components) => {
                    let interval = sleep(WATCH_INTERVAL);
                    components.cluster.stop.run_until_cancelled(interval).await;
                }
            }
        }
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(
                "unknown health check; expected \"readiness\", \"liveness\" or \"quorum\"",
            )),
            status => Ok(Response::new(response(status))),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(start, |(health, check, sent)| async move {
            let status = health.next_status(&check, sent).await?;
            Some((Ok(response(status)), (health, check, Some(status))))
        });
        Ok(Response::new(changes.boxed()))
    }
}
