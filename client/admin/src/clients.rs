//! Lists the clients that are connected to the replicas.

use trimtab_client::Error;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::stubs::cluster;

impl AdminClient {
    /// The clients of all replicas, and those that were connected without TLS within the last day.
    ///
    /// With `plaintext_only`, it returns only clients without TLS.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
    pub async fn clients(&self, plaintext_only: bool) -> Result<wire::ListClientsResponse, Error> {
        self.read("ListClients", |channel| async move {
            let request = wire::ListClientsRequest { plaintext_only };
            cluster(channel).list_clients(request).await
        })
        .await
    }
}
