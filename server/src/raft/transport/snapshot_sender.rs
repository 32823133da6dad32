//! Sends a snapshot to a peer in chunks.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::Message;
use tokio::sync::watch;
use tokio::time::sleep;
use trimtab_proto::internal::v1::install_snapshot_request::Part;
use trimtab_proto::internal::v1::{InstallSnapshotRequest, SnapshotHead};

use super::error::{PeerError, classify};
use super::{LocalReplica, Peer, client, endpoint_without_pings};

const CHUNK_BYTES: usize = 64 << 10;

/// Timeout for the peer to accept the next chunk, or to install the snapshot after the last chunk.
/// The transfer has no overall timeout, because on a slow link it would keep timing out and
/// restarting.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn send(
    local: &LocalReplica,
    peer: &Peer,
    mut message: Message,
) -> Result<(), PeerError> {
    let data = std::mem::take(&mut message.snapshot.get_or_insert_default().data);
    let head = SnapshotHead {
        to_replica: peer.id.0,
        cluster_id: local.cluster_id,
        message: message.encode_to_vec().into(),
        data_length: data.len() as u64,
        data_checksum: trimtab_proto::checksum(&data),
        to_disk: peer.contact.disk_id,
        from_disk: local.contact.disk_id,
    };

    let parts = std::iter::once(Part::Head(head)).chain(chunks(data).map(Part::Chunk));
    let (progress_tx, mut progress_rx) = watch::channel(());
    let requests = parts.map(move |part| {
        progress_tx.send_replace(());
        InstallSnapshotRequest { part: Some(part) }
    });

    // Use a dedicated connection so that pings and other requests don't queue behind the chunks.
    let id = peer.id;
    let address = &peer.contact.address;
    let endpoint = endpoint_without_pings(id, address)?;
    let mut client = client(local.dialer.channel(&endpoint, id));
    let mut call = pin!(client.install_snapshot(tokio_stream::iter(requests)));

    loop {
        tokio::select! {
            result = &mut call => {
                return result.map(drop).map_err(|status| classify(id, address, status));
            }
            Ok(()) = progress_rx.changed() => {}
            () = sleep(PROGRESS_TIMEOUT) => break,
        }
    }

    Err(PeerError::Lost {
        id,
        address: address.clone(),
        reason: format!("the snapshot transfer made no progress for {PROGRESS_TIMEOUT:?}"),
    })
}

/// Splits the data without copying it.
fn chunks(mut data: Bytes) -> impl Iterator<Item = Bytes> + Send {
    std::iter::from_fn(move || {
        let length = data.len().min(CHUNK_BYTES);
        (length > 0).then(|| data.split_to(length))
    })
}
