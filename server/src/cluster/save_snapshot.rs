//! Streams a snapshot file without blocking writes.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trimtab_proto::Checksum;
use trimtab_proto::internal::v1::{SnapshotFileHeader, SnapshotFileSource};
use trimtab_proto::v1::save_snapshot_response::Part;
use trimtab_proto::v1::{SaveSnapshotRequest, SaveSnapshotResponse, SnapshotEnd};

use crate::cluster::Cluster;
use crate::raft::backup::format;
use crate::raft::entry::encode_state;
use crate::wall_clock;

/// Maximum number of concurrent snapshot downloads, each of which holds a full copy of the state.
pub(super) const SAVES_MAX: usize = 2;

/// How long an `allow_stale` request waits for a quorum before the snapshot is marked as possibly
/// stale.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a client can stop reading before its download is aborted to free the slot.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Chunk size. Both ends apply a per-message timeout, so chunks must be small enough for slow
/// links.
const CHUNK_BYTES: usize = 32 << 10;

pub(crate) type SnapshotStream =
    Pin<Box<dyn Stream<Item = Result<SaveSnapshotResponse, Status>> + Send>>;

impl Cluster {
    /// Encodes the current state and streams it as a snapshot file.
    pub(crate) async fn save_snapshot(
        &self,
        request: SaveSnapshotRequest,
    ) -> Result<SnapshotStream, Status> {
        let permit = Arc::clone(&self.saves).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "replica {} is already sending {SAVES_MAX} snapshots; use another replica or \
                 retry later",
                self.id
            ))
        })?;

        let source = confirm_up_to_date(self, request.allow_stale).await?;
        let registry = self.raft.registry();
        let members = Arc::clone(&self.raft.status().borrow().members);
        let header = SnapshotFileHeader {
            cluster_id: self.raft.cluster_id(),
            saved_at_ms: wall_clock::now().as_millis(),
            saved_by: self.id.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            source: source.into(),
            unconfirmed_entries: 0,
        };

        let encode = move || format::encode(&header, encode_state(&members.membership, &registry));
        let encoded = async move {
            let parts = spawn_blocking(encode)
                .await
                .map_err(|error| Status::internal(error.to_string()))?;
            Ok::<_, Status>(stream_parts(parts, permit))
        };
        Ok(Box::pin(stream::once(encoded).try_flatten()))
    }
}

/// Confirms with a quorum that the state is up to date.
async fn confirm_up_to_date(
    cluster: &Cluster,
    allow_stale: bool,
) -> Result<SnapshotFileSource, Status> {
    if !allow_stale {
        cluster.raft.operator_read_barrier().await?;
        return Ok(SnapshotFileSource::Quorum);
    }
    if cluster.possibly_stale() {
        return Ok(SnapshotFileSource::Replica);
    }
    match timeout(QUORUM_TIMEOUT, cluster.raft.operator_read_barrier()).await {
        Ok(Ok(_)) => Ok(SnapshotFileSource::Quorum),
        Ok(Err(_)) | Err(_) => Ok(SnapshotFileSource::Replica),
    }
}

/// Streams the chunks, followed by a trailer with their total length and checksum.
///
/// The permit is held until everything has been sent. If the client stops reading for
/// [`SEND_TIMEOUT`], the permit is released and the stream ends without a trailer.
fn stream_parts(
    parts: Vec<Bytes>,
    permit: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<SaveSnapshotResponse, Status>> + Send {
    let mut end = SnapshotEnd::default();
    let mut checksum = Checksum::default();
    for part in &parts {
        end.length += part.len() as u64;
        checksum.update(part);
    }
    end.checksum = checksum.finish();

    let split = |part: Bytes| -> Vec<Bytes> {
        part.chunks(CHUNK_BYTES)
            .map(|chunk| part.slice_ref(chunk))
            .collect()
    };
    let chunks = parts.into_iter().flat_map(split).map(Part::Chunk);

    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let _permit = permit;
        for part in chunks.chain([Part::End(end)]) {
            let response = SaveSnapshotResponse { part: Some(part) };
            let sent = timeout(SEND_TIMEOUT, sender.send(Ok(response))).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
    });
    ReceiverStream::new(receiver)
}
