//! The `Identify` client, which works before the membership is known.

use std::time::Duration;

use tonic::transport::Channel;
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{IdentifyRequest, IdentifyResponse};
use trimtab_registry::replica::ReplicaId;

use super::error::{PeerError, with_timeout};
use super::{client, endpoint};
use crate::auth::tls_settings::Dialer;

/// Request timeout, which must exceed the connect timeout.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Asks the replica at `address` for its identity.
///
/// `id` is the expected replica, used for TLS verification and error messages, or `ReplicaId::NONE`
/// if unknown. `local_id` and `local_disk_id` identify the requester.
///
/// # Panics
///
/// Panics if polled outside a Tokio runtime.
pub async fn identify_at(
    dialer: &Dialer,
    address: &str,
    id: ReplicaId,
    local_id: ReplicaId,
    local_disk_id: u64,
) -> Result<IdentifyResponse, PeerError> {
    let channel = dialer.channel(&endpoint(id, address)?, id);
    identify(client(channel), id, address, local_id, local_disk_id).await
}

pub(super) async fn identify(
    mut client: PeerClient<Channel>,
    id: ReplicaId,
    address: &str,
    local_id: ReplicaId,
    local_disk_id: u64,
) -> Result<IdentifyResponse, PeerError> {
    let call = client.identify(IdentifyRequest {
        replica_id: local_id.0,
        disk_id: local_disk_id,
    });
    with_timeout(IDENTIFY_TIMEOUT, id, address, call).await
}
