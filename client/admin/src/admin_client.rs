//! The client of the admin API, with a method for each request.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};
use trimtab_proto::v1 as wire;
use trimtab_proto::view::ServiceView;

use crate::acks::Acks;
use crate::change::{
    ChangeOptions, InstanceAdjustment, RollbackTarget, ServiceShift, Teardown, Undo,
};
use crate::convert;
use crate::snapshot::{self, SnapshotDownload};
use crate::stubs::{cluster, discovery, routing};
use crate::watch::ServiceWatch;
use trimtab_client::Error;
use trimtab_client::registry::{DEFAULT_TIMEOUT, ReplicaChannel, Replicas, Retry};

/// The maximum page size of the registry.
const PAGE_SIZE: u32 = 1_000;

/// The maximum number of pages to read. A registry holds at most 100,000 services. The same number
/// again is for services that are added during the reading.
const PAGES_MAX: usize = 200;

/// Sends admin requests to a registry. Cheap to clone.
///
/// Each method sends its request to one replica. If that fails, it tries the next replicas, until
/// the deadline. A change is sent again with the same request id, so it is made once. A read
/// returns the answer of a replica without a leader only if it finds no other. The result then has
/// `possibly_stale` set.
///
/// # Errors
/// After these errors, nothing changed:
///
/// - [`Error::Invalid`]: the message names the field, its value and the rule.
/// - [`Error::NotFound`]: the service, group or instance does not exist.
/// - [`Error::Rejected`]: a safety check refused the change. The message has the numbers.
/// - [`Error::NotReady`]: a safety check refused the change, because too few instances are ready or
///   a group is still in use.
/// - [`Error::Conflict`]: another request changed the route or the instance first.
/// - [`Error::PermissionDenied`]: the role of this client does not allow the request.
/// - [`Error::Unauthenticated`]: a certificate was refused, or only one side uses TLS.
/// - [`Error::Unavailable`]: no replica processed the request in time.
///
/// [`Error::DeadlineExceeded`] means that no time was left to send a request: see
/// [`with_total_timeout`](Self::with_total_deadline).
///
/// After [`Error::UnknownOutcome`], the change may have been made. Send it again with the same
/// [`request_id`](ChangeOptions::request_id).
#[derive(Debug, Clone)]
pub struct AdminClient {
    pub(crate) cluster: Replicas,
    /// The deadline of each request; `None`: the default of its kind.
    timeout: Option<Duration>,
    /// The default deadline of changes.
    pub(crate) change_timeout: Duration,
    /// Called when no replica has answered a change for a second.
    pub(crate) on_retry: fn(&Error),
    /// The time at which all requests together must have ended.
    deadline: Option<Instant>,
    /// Actor and reason for changes of the cluster.
    pub(crate) author: (String, String),
}

impl AdminClient {
    /// Creates a client. The deadline of a request is [`DEFAULT_TIMEOUT`], 5 seconds. A change
    /// of the replicas has 16 seconds.
    pub fn new(cluster: Replicas) -> Self {
        Self {
            cluster,
            timeout: None,
            change_timeout: DEFAULT_TIMEOUT,
            on_retry: |_| {},
            deadline: None,
            author: Default::default(),
        }
    }

    /// Sets the actor (at most 128 bytes) and the reason (at most 512 bytes) for changes of the
    /// replicas and for revocations. Other changes take them from their [`ChangeOptions`].
    #[must_use]
    pub fn with_author(mut self, actor: &str, reason: &str) -> Self {
        self.author = (actor.to_owned(), reason.to_owned());
        self
    }

    /// Sets the deadline of changes, if no deadline is set for all requests. Default: 5 seconds. It
    /// does not apply to changes of the replicas.
    #[must_use]
    pub fn with_change_timeout(mut self, timeout: Duration) -> Self {
        self.change_timeout = timeout;
        self
    }

    /// Calls `notify` when no replica has answered a change for a second. The change is sent again
    /// until its deadline.
    #[must_use]
    pub fn on_retry(mut self, notify: fn(&Error)) -> Self {
        self.on_retry = notify;
        self
    }

    /// Sets the deadline of each request, with all its attempts. It replaces a total deadline.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self.deadline = None;
        self
    }

    /// Sets a deadline for all requests together, from now on. A request that begins after it fails
    /// with [`Error::DeadlineExceeded`]. It does not end [`acks`](Self::acks), a [`watch`](Self::watch), or
    /// the download of a snapshot that has begun.
    #[must_use]
    pub fn with_total_timeout(mut self, total: Duration) -> Self {
        self.timeout = Some(total);
        self.deadline = Instant::now().checked_add(total);
        self
    }

    // === changes ===

    /// Changes the routes of 1 to 64 different services at one revision: all of them or none.
    ///
    /// # Errors
    /// [`Error::Conflict`]: a route has changed. [`Error::NotReady`]: a group that gains weight has
    /// too few ready instances. [`Error::Rejected`]: such a group was rolled back, or clearly fails
    /// more calls. [`AdminClient`] lists the other errors.
    pub async fn shift(
        &self,
        shifts: &[ServiceShift],
        options: &ChangeOptions,
    ) -> Result<wire::ShiftResponse, Error> {
        let shifts: Vec<_> = shifts.iter().map(convert::shift_to_wire).collect();
        self.change("Shift", options, |channel, options| {
            let request = wire::ShiftRequest {
                shifts: shifts.clone(),
                options: Some(options),
            };
            async move { routing(channel).shift(request).await }
        })
        .await
    }

    /// Takes all weight from groups, or restores earlier routes: for all targets or none.
    ///
    /// If another request changes a route at the same time, the rollback is sent again until the
    /// deadline. With an expected revision or [`Undo::LastChange`], it is not sent again, because
    /// it would then undo another change.
    ///
    /// There must be 1 to 64 targets, each of another service.
    ///
    /// # Errors
    /// [`Error::Rejected`]: there is nothing to restore, or it is not clear which group is meant.
    /// [`Error::Conflict`]: a route has changed. [`AdminClient`] lists the other errors.
    pub async fn rollback(
        &self,
        targets: &[RollbackTarget],
        options: &ChangeOptions,
    ) -> Result<wire::RollbackResponse, Error> {
        let is_pinned = |target: &RollbackTarget| {
            target.expected_route_revision.is_some() || target.undo == Undo::LastChange
        };
        let retry_on_conflict = !targets.iter().any(is_pinned);

        let targets: Vec<_> = targets.iter().map(convert::rollback_to_wire).collect();
        self.change_with_conflict_retry(
            "Rollback",
            options,
            retry_on_conflict,
            |channel, options| {
                let request = wire::RollbackRequest {
                    targets: targets.clone(),
                    options: Some(options),
                };
                async move { routing(channel).rollback(request).await }
            },
        )
        .await
    }

    /// Tears a group down: asks its instances to shut down.
    ///
    /// # Errors
    /// [`Error::NotReady`]: the group is still in use, and waiting can help. [`Error::Rejected`]:
    /// another check refuses it, for example because the group has weight. [`AdminClient`] lists
    /// the other errors.
    pub async fn teardown(
        &self,
        teardown: &Teardown,
        options: &ChangeOptions,
    ) -> Result<wire::TeardownResponse, Error> {
        let request = convert::teardown_to_wire(teardown)?;
        self.change("Teardown", options, |channel, options| {
            let request = wire::TeardownRequest {
                options: Some(options),
                ..request.clone()
            };
            async move { routing(channel).teardown(request).await }
        })
        .await
    }

    /// Drains or undrains an instance, or sets its capacity.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the capacity is above 10,000. Without `force`, a safety check refuses to
    /// drain the last ready instance of the service. [`AdminClient`] lists the other errors.
    pub async fn adjust_instance(
        &self,
        adjustment: &InstanceAdjustment,
        options: &ChangeOptions,
    ) -> Result<wire::AdjustInstanceResponse, Error> {
        let request = convert::adjustment_to_wire(adjustment)?;
        self.change("AdjustInstance", options, |channel, options| {
            let request = wire::AdjustInstanceRequest {
                options: Some(options),
                ..request.clone()
            };
            async move { routing(channel).adjust_instance(request).await }
        })
        .await
    }

    /// Deletes services that have no instances, with their routes and histories: all or none, at
    /// most 64. Returns the services that were deleted.
    ///
    /// # Errors
    /// [`Error::Rejected`]: one of the services has instances. A service that is not registered is
    /// no error. [`AdminClient`] lists the other errors.
    pub async fn forget(
        &self,
        services: &[String],
        options: &ChangeOptions,
    ) -> Result<Vec<String>, Error> {
        let response = self
            .change("Forget", options, |channel, options| {
                let request = wire::ForgetRequest {
                    services: services.to_vec(),
                    options: Some(options),
                };
                async move { routing(channel).forget(request).await }
            })
            .await?;
        Ok(response.forgotten)
    }

    /// Returns a stream that reports how many callers of these 1 to 64 services have acknowledged a
    /// revision. Nothing is sent before [`Acks::next`].
    pub fn acks(&self, services: &[String], revision: u64) -> Acks {
        Acks::new(
            self.cluster.clone(),
            // An attempt at a replica that hangs takes half of the deadline, so the deadline must
            // be short.
            self.timeout().min(DEFAULT_TIMEOUT),
            services.to_vec(),
            revision,
        )
    }

    // === reads ===

    /// The state of a service.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the service is not registered. [`AdminClient`] lists the other errors.
    pub async fn describe(&self, service: &str) -> Result<wire::DescribeResponse, Error> {
        self.read_fresh("Describe", |channel| {
            let request = wire::DescribeRequest {
                service: service.to_owned(),
            };
            async move { routing(channel).describe(request).await }
        })
        .await
    }

    /// The state of all services, without their instances. It reads up to 200 pages of 1,000
    /// services, each with a request of its own.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors. If one page fails, nothing is returned.
    pub async fn describe_all(&self) -> Result<wire::DescribeAllResponse, Error> {
        let mut merged = wire::DescribeAllResponse::default();
        for _ in 0..PAGES_MAX {
            let after = merged
                .services
                .last()
                .map(|last| last.service.clone())
                .unwrap_or_default();
            let page = self
                .read_fresh("DescribeAll", |channel| {
                    let request = wire::DescribeAllRequest {
                        after: after.clone(),
                        limit: PAGE_SIZE,
                    };
                    async move { routing(channel).describe_all(request).await }
                })
                .await?;

            merged.more = page.more && !page.services.is_empty();
            merged.services.extend(page.services);
            merged.alarms = page.alarms;
            merged.possibly_stale |= page.possibly_stale;
            if !merged.more {
                break;
            }
        }
        Ok(merged)
    }

    /// The last `limit` changes of a service, newest first. With `None` or 0, these are all changes
    /// that the registry keeps: 100 of the route, and 100 others.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
    pub async fn history(
        &self,
        service: &str,
        limit: Option<u32>,
    ) -> Result<wire::HistoryResponse, Error> {
        self.read_fresh("History", |channel| {
            let request = wire::HistoryRequest {
                service: service.to_owned(),
                limit: limit.unwrap_or(0),
            };
            async move { routing(channel).history(request).await }
        })
        .await
    }

    /// The route of a service and its revision.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the service is not registered. [`AdminClient`] lists the other errors.
    pub async fn route(&self, service: &str) -> Result<wire::GetRouteResponse, Error> {
        self.read_fresh("GetRoute", |channel| {
            let request = wire::GetRouteRequest {
                service: service.to_owned(),
            };
            async move { routing(channel).get_route(request).await }
        })
        .await
    }

    /// All services, sorted by name. It reads up to 200 pages of 1,000 services, each with a
    /// request of its own.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors. If one page fails, nothing is returned.
    pub async fn list_services(&self) -> Result<wire::ListServicesResponse, Error> {
        let mut list = wire::ListServicesResponse::default();
        for _ in 0..PAGES_MAX {
            let after = list.services.last().map(|last| last.service.clone());
            let page = self.service_page(after.unwrap_or_default()).await?;

            list.possibly_stale |= page.possibly_stale;
            list.more = page.more && !page.services.is_empty();
            list.services.extend(page.services);
            if !list.more {
                break;
            }
        }
        Ok(list)
    }

    async fn service_page(&self, after: String) -> Result<wire::ListServicesResponse, Error> {
        self.read_fresh("ListServices", |channel| {
            let request = wire::ListServicesRequest {
                after: after.clone(),
                limit: PAGE_SIZE,
            };
            async move { discovery(channel).list_services(request).await }
        })
        .await
    }

    /// The view of a service that callers receive. With `linearizable`, the view contains every
    /// change that was acknowledged before. A registry without a quorum then does not answer.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the service is not registered. [`Error::Malformed`]: the response has
    /// no valid view. [`AdminClient`] lists the other errors.
    pub async fn resolve(&self, service: &str, linearizable: bool) -> Result<ServiceView, Error> {
        let response = self
            .read_fresh("Resolve", |channel| {
                let request = wire::ResolveRequest {
                    service: service.to_owned(),
                    linearizable,
                    known_revision: 0,
                };
                async move { discovery(channel).resolve(request).await }
            })
            .await?;

        let Some(wire::resolve_response::Result::View(update)) = response.result else {
            return Err(Error::Malformed(format!("view of {service}")));
        };
        let view = trimtab_proto::view::decode(&update)
            .map_err(|error| Error::Malformed(error.to_string()))?;
        let possibly_stale = response.possibly_stale;
        Ok(ServiceView {
            view,
            possibly_stale,
        })
    }

    /// Watches the view of a service that callers receive. `name` is the name of this process for
    /// operators, at most 128 bytes. Nothing is sent before [`ServiceWatch::next`].
    pub fn watch(&self, service: &str, name: &str) -> ServiceWatch {
        ServiceWatch::new(
            self.cluster.clone(),
            self.timeout(),
            service.to_ascii_lowercase(),
            name.to_owned(),
        )
    }

    /// The state of the registry. Each replica reports its own state.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: no replica answered. [`AdminClient`] lists the other errors.
    pub async fn cluster_status(&self) -> Result<wire::StatusResponse, Error> {
        self.read_fresh("Status", |channel| async move {
            cluster(channel).status(wire::StatusRequest {}).await
        })
        .await
    }

    /// The id of the cluster, which is drawn when a registry is created or restored.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: no replica answered. [`AdminClient`] lists the other errors.
    pub async fn cluster_id(&self) -> Result<u64, Error> {
        let replica = self.read("GetReplicaId", |channel| async move {
            cluster(channel)
                .get_replica_id(wire::GetReplicaIdRequest {})
                .await
        });
        Ok(replica.await?.cluster_id)
    }

    /// Downloads the whole state as a snapshot file. It comes from the first replica whose state a
    /// quorum confirms. With `allow_stale`, it comes from the first replica that answers. The file
    /// records whether a quorum confirmed it.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: no replica answered, or there is no quorum and `allow_stale` is not
    /// set. [`AdminClient`] lists the other errors.
    pub async fn save_snapshot(&self, allow_stale: bool) -> Result<SnapshotDownload, Error> {
        let request = wire::SaveSnapshotRequest { allow_stale };
        let parts = self
            .read(snapshot::REQUEST, |channel| async move {
                cluster(channel).save_snapshot(request).await
            })
            .await?;
        Ok(SnapshotDownload::new(parts, self.timeout))
    }

    // === sending and deadlines ===

    pub(crate) async fn read<T, F, Fut>(
        &self,
        request: &'static str,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let remaining = self.remaining_timeout(request, DEFAULT_TIMEOUT)?;
        self.cluster
            .call(request, Retry::ReadOnly, remaining, attempt)
            .await
    }

    /// The time limit of a request: `default`, unless a deadline was set.
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`]: no time is left.
    pub(crate) fn remaining_timeout(
        &self,
        request: &'static str,
        default: Duration,
    ) -> Result<Duration, Error> {
        let timeout = self.timeout.unwrap_or(default);
        let remaining = match self.deadline {
            Some(deadline) => deadline.saturating_duration_since(Instant::now()),
            None => timeout,
        };
        if remaining.is_zero() {
            return Err(Error::DeadlineExceeded {
                waiting_for: request.to_owned(),
                after: timeout,
            });
        }
        Ok(remaining)
    }

    /// How long a stream tries to find a replica each time it is opened.
    fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }
}
