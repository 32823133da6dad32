//! Asks a replica for its id before the members are known.

use std::time::Duration;

use tonic::transport::Channel;
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{IdentifyRequest, IdentifyResponse};

use super::error::{PeerError, within};
use super::{client, endpoint};
use crate::auth::tls_settings::Dialer;

/// How long a replica may take to answer. More than the time to connect.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Asks the replica at an address for its identity. `own_id` and `own_disk` identify the asking
/// replica. `id` is the expected id, for messages; 0 if it is unknown. Must be called within a
/// Tokio runtime.
pub async fn identify_at(
    dialer: &Dialer,
    address: &str,
    id: u64,
    own_id: u64,
    own_disk: u64,
) -> Result<IdentifyResponse, PeerError> {
    let channel = dialer.channel(&endpoint(id, address)?, id);
    identify(client(channel), id, address, own_id, own_disk).await
}

pub(super) async fn identify(
    mut client: PeerClient<Channel>,
    id: u64,
    address: &str,
    own_id: u64,
    own_disk: u64,
) -> Result<IdentifyResponse, PeerError> {
    let call = client.identify(IdentifyRequest {
        replica_id: own_id,
        disk_id: own_disk,
    });
    within(IDENTIFY_TIMEOUT, id, address, call).await
}
