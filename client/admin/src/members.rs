//! Adds, promotes, removes and readmits replicas of the registry.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::stubs::cluster;
use trimtab_client::Error;
use trimtab_client::registry::Retry;

/// The default deadline of a change of the replicas. It is long, because such a change must be
/// written to the disks of a quorum.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(16);

/// The default time in which a readmitted replica must catch up. It may need a large snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval of checks whether a replica has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl AdminClient {
    /// Adds the replica at `address` as a learner. It must run with an empty data directory, and
    /// with members of this cluster in `--join` or `--peers`.
    ///
    /// `address` is a `host:port`. The default deadline is 16 seconds.
    ///
    /// # Errors
    /// [`Error::Rejected`]: the replica cannot be added, and the message says what to do.
    /// [`AdminClient`] lists the other errors.
    pub async fn add_replica(&self, address: &str) -> Result<wire::AddReplicaResponse, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::AddReplicaRequest {
            address: address.to_owned(),
            actor,
            reason,
        };

        let timeout = self.remaining_timeout("AddReplica", MEMBERSHIP_TIMEOUT)?;
        self.cluster
            .call("AddReplica", Retry::Idempotent, timeout, |channel| {
                let request = request.clone();
                async move { cluster(channel).add_replica(request).await }
            })
            .await
    }

    /// Makes a replica a voter as soon as it has caught up. With `replacing`, removes that voter in
    /// the same step.
    ///
    /// It asks again every 200 milliseconds until the deadline, by default 16 seconds.
    ///
    /// # Errors
    /// [`Error::NotReady`]: the replica has not caught up by then. [`Error::NotFound`]: there is no
    /// such replica. [`AdminClient`] lists the other errors.
    pub async fn promote_replica(
        &self,
        id: u64,
        replacing: Option<u64>,
    ) -> Result<wire::PromoteReplicaResponse, Error> {
        let replacing = replacing.unwrap_or(0);
        let (actor, reason) = self.author.clone();
        let request = wire::PromoteReplicaRequest {
            id,
            replacing,
            started_at_revision: Some(
                self.start_revision("PromoteReplica", MEMBERSHIP_TIMEOUT)
                    .await?,
            ),
            actor,
            reason,
        };

        let timeout = self.remaining_timeout("PromoteReplica", MEMBERSHIP_TIMEOUT)?;
        let started = Instant::now();
        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            let promotion =
                self.cluster
                    .call("PromoteReplica", Retry::Idempotent, remaining, |channel| {
                        let request = request.clone();
                        async move { cluster(channel).promote_replica(request).await }
                    });
            match promotion.await {
                Err(Error::NotReady(_)) if started.elapsed() + CATCH_UP_POLL_INTERVAL < timeout => {
                    sleep(CATCH_UP_POLL_INTERVAL).await;
                }
                response => return response,
            }
        }
    }

    /// Removes a replica. With `force`, it is removed even if too few of the other replicas can be
    /// reached for a quorum.
    ///
    /// The default deadline is 16 seconds.
    ///
    /// # Errors
    /// A safety check refuses the change if it would lose the quorum and `force` is not set.
    /// [`AdminClient`] lists the errors.
    pub async fn remove_replica(
        &self,
        id: u64,
        force: bool,
    ) -> Result<wire::RemoveReplicaResponse, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::RemoveReplicaRequest {
            id,
            force,
            started_at_revision: Some(
                self.start_revision("RemoveReplica", MEMBERSHIP_TIMEOUT)
                    .await?,
            ),
            actor,
            reason,
        };

        let timeout = self.remaining_timeout("RemoveReplica", MEMBERSHIP_TIMEOUT)?;
        self.cluster
            .call("RemoveReplica", Retry::Idempotent, timeout, |channel| {
                let request = request.clone();
                async move { cluster(channel).remove_replica(request).await }
            })
            .await
    }

    /// Takes back a replica that now runs with an empty data directory: removes the member `id`,
    /// adds the replica, and makes it a voter when it has caught up. `address` is needed only if
    /// the replica has moved. After any error, a repeated call continues the work.
    ///
    /// # Errors
    /// [`Error::Rejected`]: the replica does not answer, or votes with its data.
    /// [`Error::DeadlineExceeded`]: it has not caught up in time, by default within 60 seconds.
    /// [`AdminClient`] lists the other errors.
    pub async fn readmit_replica(
        &self,
        id: u64,
        address: Option<&str>,
    ) -> Result<wire::PromoteReplicaResponse, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::ReadmitReplicaRequest {
            id,
            address: address.unwrap_or_default().to_owned(),
            actor,
            reason,
        };

        let timeout = self.remaining_timeout("ReadmitReplica", MEMBERSHIP_TIMEOUT)?;
        self.cluster
            .call("ReadmitReplica", Retry::Idempotent, timeout, |channel| {
                let request = request.clone();
                async move { cluster(channel).readmit_replica(request).await }
            })
            .await?;

        self.wait_for_catch_up(id).await?;
        self.promote_replica(id, None).await
    }

    async fn wait_for_catch_up(&self, id: u64) -> Result<(), Error> {
        let timeout = self.remaining_timeout("Status", CATCH_UP_TIMEOUT)?;
        let started = Instant::now();
        while started.elapsed() + CATCH_UP_POLL_INTERVAL < timeout {
            let replicas = self.cluster_status().await?.replicas;
            if replicas
                .iter()
                .any(|replica| replica.id == id && replica.caught_up)
            {
                return Ok(());
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }

        Err(Error::DeadlineExceeded {
            waiting_for: format!("the catch-up of replica {id}"),
            after: timeout,
        })
    }

    /// Transfers the leadership to the replica `to`, or to the replica with the newest log.
    ///
    /// It returns when the new leader is elected. The default deadline is 16 seconds.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`]: the response was lost. Without `to`, check the leader before you
    /// repeat the request, because it would transfer the leadership again. [`AdminClient`] lists
    /// the other errors.
    pub async fn transfer_leadership(
        &self,
        to: Option<u64>,
    ) -> Result<wire::TransferLeadershipResponse, Error> {
        let to = to.unwrap_or(0);
        let request = wire::TransferLeadershipRequest { to };
        let timeout = self.remaining_timeout("TransferLeadership", MEMBERSHIP_TIMEOUT)?;

        // Without a target, a repeated request would transfer the leadership twice.
        let retry = match to {
            0 => Retry::OnlyIfNotSent,
            _ => Retry::Idempotent,
        };
        self.cluster
            .call("TransferLeadership", retry, timeout, |channel| async move {
                cluster(channel).transfer_leadership(request).await
            })
            .await
    }

    /// Raises the cluster version to the one that all replicas support. This can't be undone.
    ///
    /// # Errors
    /// [`Error::Rejected`] if a replica is unreachable, hasn't been upgraded, or has diverged.
    /// [`AdminClient`] lists the other errors.
    pub async fn finalize_upgrade(&self) -> Result<wire::FinalizeUpgradeResponse, Error> {
        let timeout = self.remaining_timeout("FinalizeUpgrade", MEMBERSHIP_TIMEOUT)?;
        let send = |channel| async move {
            cluster(channel)
                .finalize_upgrade(wire::FinalizeUpgradeRequest {})
                .await
        };
        self.cluster
            .call("FinalizeUpgrade", Retry::Idempotent, timeout, send)
            .await
    }

    /// Lets the replica that answers send a test event to its webhook.
    ///
    /// # Errors
    /// [`Error::Rejected`] if it has no webhook, or the receiver has not taken the event.
    pub async fn test_webhook(&self) -> Result<wire::TestWebhookResponse, Error> {
        let timeout = self.remaining_timeout("TestWebhook", MEMBERSHIP_TIMEOUT)?;
        let send = |channel| async move {
            cluster(channel)
                .test_webhook(wire::TestWebhookRequest {})
                .await
        };
        self.cluster
            .call("TestWebhook", Retry::OnlyIfNotSent, timeout, send)
            .await
    }
}
