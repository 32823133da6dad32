//! Sends a test event to the webhook.

use serde_json::json;
use tonic::Status;
use trimtab_proto::v1::TestWebhookResponse;

use crate::monitor::Monitor;
use crate::monitor::webhook::http_request::Message;
use crate::wall_clock;

impl Monitor {
    /// Sends one event with the settings of this replica.
    ///
    /// # Errors
    /// FAILED_PRECONDITION if this replica has no webhook, or the receiver has not taken the event.
    pub(crate) async fn test_webhook(&self) -> Result<TestWebhookResponse, Status> {
        let replica_id = self.cluster.id;
        let sender = self.webhook.as_ref().ok_or_else(|| {
            Status::failed_precondition(format!(
                "replica {replica_id} has no webhook. Start all replicas with --webhook-url-file"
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
                "replica {replica_id} cannot deliver the test event: {error}"
            ))
        })?;

        sender.clear_last_drop();
        Ok(TestWebhookResponse {
            replica_id: replica_id.0,
        })
    }
}
