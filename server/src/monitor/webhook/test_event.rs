//! Sends a test event to the webhook.

use serde_json::json;
use tonic::Status;
use trimtab_proto::v1::TestWebhookResponse;

use crate::monitor::Monitor;
use crate::monitor::webhook::http_request::Message;
use crate::wall_clock;

impl Monitor {
    /// Sends a test event using this replica's webhook settings.
    ///
    /// # Errors
    ///
    /// Returns `FAILED_PRECONDITION` if no webhook is configured or delivery fails.
    pub(crate) async fn test_webhook(&self) -> Result<TestWebhookResponse, Status> {
        let replica_id = self.cluster.id;
        let sender = self.webhook.as_ref().ok_or_else(|| {
            Status::failed_precondition(format!(
                "replica {replica_id} has no webhook configured; start every replica with \
                 --webhook-url-file"
            ))
        })?;

        let at = wall_clock::now();
        let message = Message {
            id: format!("test-{replica_id}-{}", at.as_millis()),
            kind: "test",
            at,
            text: format!("This is a test event from replica {replica_id}"),
            data: json!({}),
        };

        let sent = sender.send(self.cluster.raft.cluster_id(), &message).await;
        sent.map_err(|error| {
            Status::failed_precondition(format!(
                "replica {replica_id} failed to deliver the test event: {error}"
            ))
        })?;

        sender.clear_last_drop();
        Ok(TestWebhookResponse {
            replica_id: replica_id.0,
        })
    }
}
