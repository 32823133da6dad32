//! Writes the imported instances to the local registry, over one `Sources.Sync` stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};
use trimtab_admin::sync_stream::SyncStream;
use trimtab_client::Error;
use trimtab_client::registry::{ReplicaChannel, Replicas, Retry};
use trimtab_proto::link::NAMESPACE;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{ServiceInstances, SourceServices, SyncHeartbeat, SyncOpen};

use super::{DesiredImport, InstanceSet, Link};
use crate::actor;
use crate::args::GlobalArgs;
use crate::error::CliError;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a response before failing over to another replica.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to resend all instances, even if nothing has changed. The local registry may be
/// missing instances if it lost data, or if an operator has only just allowed the link.
const RESYNC_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps a heartbeat's `problem` within the registry's 512-byte limit, at up to 4 bytes per
/// character.
const PROBLEM_CHARS_MAX: usize = 128;

/// A stream to the leader, with one request in flight at a time.
struct Stream {
    sync: SyncStream,
}

/// The result of writing the instances of one service.
#[derive(PartialEq)]
struct WriteOutcome {
    /// The number of instances that were sent.
    instances: usize,
    /// The reason for the first rejection, if the registry rejected any instances.
    rejection: Option<String>,
}

/// Keeps the desired instances synced to the local registry, reconnecting after errors.
///
/// Only returns if permission is denied before the first successful connection.
pub(super) async fn run_writer(
    link: &Link,
    mut replicas: Replicas,
    global: &GlobalArgs,
) -> CliError {
    let mut has_connected = false;
    let mut last_error = String::new();

    loop {
        let opening = replicas.open("Sync", Retry::ReadOnly, RESPONSE_TIMEOUT, |channel| {
            Stream::open(channel, link)
        });
        let error = match opening.await {
            Ok((stream, connection)) => {
                has_connected = true;
                let Err(status) = stream.run(link).await;
                replicas.fail_over(connection);
                status.message().to_owned()
            }
            Err(error @ Error::PermissionDenied(_)) if !has_connected => return error.into(),
            Err(error) => {
                // Existing connections keep their original certificate, which may have expired, so
                // reload the files and reconnect.
                replicas = global.replicas().unwrap_or(replicas);
                error.to_string()
            }
        };

        if last_error != error {
            warn!(error, "failed to sync with the local registry; retrying");
            last_error = error;
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

fn log_import(service: &str, outcome: &WriteOutcome) {
    match (outcome.instances, outcome.rejection.as_deref()) {
        (_, Some(reason)) => warn!(
            service,
            reason, "local registry rejected imported instances"
        ),
        (0, None) => warn!(
            service,
            "failover unavailable: the remote region has no ready instances"
        ),
        (instances, None) => info!(service, instances, "imported"),
    }
}

impl Stream {
    /// Opens a stream and waits for the first response, which confirms that the replica is the
    /// leader.
    async fn open(channel: ReplicaChannel, link: &Link) -> Result<tonic::Response<Stream>, Status> {
        let open = SyncOpen {
            source: link.name.clone(),
            process: actor::host().unwrap_or_else(|| "unnamed".to_owned()),
        };
        let sync = SyncStream::open(channel, open, Vec::new()).await?;
        let mut stream = Stream { sync };

        let first = build_heartbeat(&link.desired.borrow());
        stream.request(Request::Heartbeat(first)).await?;
        Ok(tonic::Response::new(stream))
    }

    /// Sends heartbeats and, while this process is active, the desired instances.
    async fn run(mut self, link: &Link) -> Result<std::convert::Infallible, Status> {
        let mut changes = link.desired.subscribe();
        let mut resync_at = Instant::now();
        // The last outcome logged for each service, to avoid repeating it.
        let mut logged_outcomes = BTreeMap::<String, WriteOutcome>::new();
        let mut written_instances = BTreeMap::<String, InstanceSet>::new();

        loop {
            let desired = changes.borrow_and_update().clone();
            let heartbeat = build_heartbeat(&desired);
            let is_current = heartbeat.problem.is_empty();
            let response = self.request(Request::Heartbeat(heartbeat)).await?;
            let is_active = matches!(response, Response::State(state) if state.active);

            if is_active && is_current {
                let is_resync_due = Instant::now() >= resync_at;
                for (service, DesiredImport { instances, .. }) in &desired {
                    let Some(set) = instances else {
                        continue;
                    };
                    let is_written = written_instances
                        .get(service)
                        .is_some_and(|last| Arc::ptr_eq(last, set));
                    if is_written && !is_resync_due {
                        continue;
                    }

                    let outcome = self.write_instances(service, set).await?;
                    if logged_outcomes.get(service) != Some(&outcome) {
                        log_import(service, &outcome);
                        logged_outcomes.insert(service.clone(), outcome);
                    }
                    written_instances.insert(service.clone(), Arc::clone(set));
                }

                if is_resync_due {
                    // Send the full list of services, so that the registry removes this link's
                    // imports for all other services. That includes imports left over from before
                    // the link restarted.
                    self.request(Request::Services(SourceServices {
                        services: desired.into_keys().collect(),
                    }))
                    .await?;
                    resync_at = Instant::now() + RESYNC_INTERVAL;
                }
            }
            // Wait for a change, or until the next heartbeat is due.
            let _ = timeout(HEARTBEAT_INTERVAL, changes.changed()).await;
        }
    }

    async fn write_instances(
        &mut self,
        service: &str,
        set: &InstanceSet,
    ) -> Result<WriteOutcome, Status> {
        let request = ServiceInstances {
            service: service.to_owned(),
            instances: set.to_vec(),
            known: None,
        };
        let Response::Result(result) = self.request(Request::Instances(request)).await? else {
            return Err(Status::internal("unexpected response type"));
        };

        let first_rejected = result.rejected.into_iter().next();
        Ok(WriteOutcome {
            instances: set.len(),
            rejection: first_rejected.map(|rejected| rejected.reason),
        })
    }

    async fn request(&mut self, request: Request) -> Result<Response, Status> {
        self.sync.send(request);

        let receive = async {
            loop {
                match self.sync.next().await? {
                    // Skip `Known` responses, which only matter to sources that restore routes.
                    Some(Response::Known(_)) | None => {}
                    Some(response) => return Ok(response),
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, receive)
            .await
            .map_err(|_| Status::unavailable("timed out waiting for the replica to respond"))?
    }
}

fn build_heartbeat(desired: &BTreeMap<String, DesiredImport>) -> SyncHeartbeat {
    let problem = desired.values().find_map(|import| match &import.problem {
        Some(problem) => Some(problem.as_str()),
        None if import.instances.is_none() => Some("the remote registry has not responded yet"),
        None => None,
    });
    SyncHeartbeat {
        problem: problem
            .unwrap_or_default()
            .chars()
            .filter(|character| !character.is_control())
            .take(PROBLEM_CHARS_MAX)
            .collect(),
        namespaces: [(NAMESPACE.to_owned(), String::new())].into(),
    }
}
