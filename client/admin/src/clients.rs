//! Lists the registry's connected clients.

use trimtab_client::Error;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::stubs::cluster;

impl AdminClient {
    /// Lists the clients connected to any replica, plus plaintext clients seen in the last day.
    ///
    /// Set `plaintext_only` to omit clients that use TLS.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn clients(&self, plaintext_only: bool) -> Result<wire::ListClientsResponse, Error> {
        self.read("ListClients", |channel| async move {
            let request = wire::ListClientsRequest { plaintext_only };
            cluster(channel).list_clients(request).await
        })
        .await
    }
}
