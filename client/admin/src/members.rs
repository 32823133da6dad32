//! Cluster administration: membership, leadership, upgrades and webhook tests.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::admin_client::Author;
use crate::stubs::cluster;
use trimtab_client::Error;
use trimtab_client::registry::Retry;

/// Default timeout for membership changes, long enough for a quorum to write them to disk.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(16);

/// Default time for a readmitted replica to catch up, which may involve a large snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The wire value of an unset replica ID.
const NO_REPLICA: u64 = 0;

impl AdminClient {
    /// Adds the replica at `address` (`host:port`) as a learner.
    ///
    /// The replica must be running with an empty data directory, and its `--join` or `--peers` must
    /// list members of this cluster. The default timeout is 16 seconds.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`], with instructions, if the replica can't be added. See also the
    /// [common errors](AdminClient#errors).
    pub async fn add_replica(&self, address: &str) -> Result<wire::AddReplicaResponse, Error> {
        let Author { actor, reason } = self.author.clone();
        let request = wire::AddReplicaRequest {
            address: address.to_owned(),
            started_at_revision: Some(
                self.fetch_revision("AddReplica", MEMBERSHIP_TIMEOUT)
                    .await?,
            ),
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

    /// Promotes a learner to voter once it has caught up.
    ///
    /// If `replacing` is set, that voter is removed in the same step. Polls every 200 ms until the
    /// timeout, which defaults to 16 seconds.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::NotReady`] if the replica doesn't catch up in time.
    /// - [`Error::NotFound`] if the replica doesn't exist.
    pub async fn promote_replica(
        &self,
        id: u64,
        replacing: Option<u64>,
    ) -> Result<wire::PromoteReplicaResponse, Error> {
        let replacing = replacing.unwrap_or(NO_REPLICA);
        let Author { actor, reason } = self.author.clone();
        let request = wire::PromoteReplicaRequest {
            id,
            replacing,
            started_at_revision: Some(
                self.fetch_revision("PromoteReplica", MEMBERSHIP_TIMEOUT)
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

    /// Removes a replica from the cluster. The default timeout is 16 seconds.
    ///
    /// # Errors
    /// Unless `force` is set, fails if too few of the remaining replicas are reachable to form a
    /// quorum. See also the [common errors](AdminClient#errors).
    pub async fn remove_replica(
        &self,
        id: u64,
        force: bool,
    ) -> Result<wire::RemoveReplicaResponse, Error> {
        let Author { actor, reason } = self.author.clone();
        let request = wire::RemoveReplicaRequest {
            id,
            force,
            started_at_revision: Some(
                self.fetch_revision("RemoveReplica", MEMBERSHIP_TIMEOUT)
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

    /// Readmits a replica that has restarted with an empty data directory.
    ///
    /// Removes member `id`, adds it back as a learner, and promotes it once it has caught up. Pass
    /// `address` only if the replica has moved. After an error, call this again to resume.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::Rejected`] if the replica is unreachable, or is a voter that still has its data.
    /// - [`Error::DeadlineExceeded`] if it doesn't catch up in time (60 seconds by default).
    pub async fn readmit_replica(
        &self,
        id: u64,
        address: Option<&str>,
    ) -> Result<wire::PromoteReplicaResponse, Error> {
        let Author { actor, reason } = self.author.clone();
        let request = wire::ReadmitReplicaRequest {
            id,
            address: address.unwrap_or_default().to_owned(),
            started_at_revision: Some(
                self.fetch_revision("ReadmitReplica", MEMBERSHIP_TIMEOUT)
                    .await?,
            ),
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

        Err(Error::deadline_exceeded(
            format!("log catch-up on replica {id}"),
            timeout,
        ))
    }

    /// Transfers leadership to replica `to`, or to the most up-to-date replica if `None`.
    ///
    /// Returns once the new leader is elected. The default timeout is 16 seconds.
    ///
    /// # Errors
    /// Returns [`Error::UnknownOutcome`] if the response was lost. If `to` is `None`, check the
    /// current leader before retrying, or leadership may move twice. See also the [common
    /// errors](AdminClient#errors).
    pub async fn transfer_leadership(
        &self,
        to: Option<u64>,
    ) -> Result<wire::TransferLeadershipResponse, Error> {
        let to = to.unwrap_or(NO_REPLICA);
        let request = wire::TransferLeadershipRequest { to };
        let timeout = self.remaining_timeout("TransferLeadership", MEMBERSHIP_TIMEOUT)?;

        // Without a target, a retry could transfer leadership twice.
        let retry = match to {
            NO_REPLICA => Retry::OnlyIfNotSent,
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
    /// Returns [`Error::Rejected`] if a replica is unreachable, hasn't been upgraded, or has
    /// diverged. See also the [common errors](AdminClient#errors).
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

    /// Asks a replica to send a test event to its webhook.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the replica has no webhook configured or delivery fails.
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
