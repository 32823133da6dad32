//! Assembles a snapshot from the chunks that the leader sends.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use raft::eraftpb::Message;
use trimtab_proto::internal::v1::SnapshotHead;

/// Maximum snapshot size. This is far above the registry's quota so that new replicas can always
/// join.
pub const SNAPSHOT_BYTES_MAX: u64 = 1 << 36;

/// Maximum buffer size to preallocate before any data arrives.
const PREALLOCATED_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("the snapshot header does not contain a snapshot message")]
    NoMessage,
    #[error("snapshot too large ({claimed} bytes, limit {SNAPSHOT_BYTES_MAX})")]
    TooLarge { claimed: u64 },
    #[error("snapshot length mismatch: expected {claimed} bytes, received {received}")]
    Length { claimed: u64, received: u64 },
    #[error("snapshot checksum mismatch")]
    Checksum,
}

#[derive(Debug)]
pub struct SnapshotReceiver {
    message: Message,
    data: BytesMut,
    claimed: u64,
    /// The checksum that the header announced for the complete data.
    checksum: u64,
}

impl SnapshotReceiver {
    /// Starts a transfer from a header that has passed [`super::handle::Handle::check_receiver`].
    pub fn new(head: SnapshotHead) -> Result<Self, TransferError> {
        if head.data_length > SNAPSHOT_BYTES_MAX {
            return Err(TransferError::TooLarge {
                claimed: head.data_length,
            });
        }

        let message = Message::decode(head.message)
            .ok()
            .filter(|message| message.snapshot.is_some())
            .ok_or(TransferError::NoMessage)?;

        let reserved = head.data_length.min(PREALLOCATED_BYTES_MAX);
        Ok(Self {
            message,
            data: BytesMut::with_capacity(usize::try_from(reserved).unwrap_or(0)),
            claimed: head.data_length,
            checksum: head.data_checksum,
        })
    }

    /// Appends the next chunk.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), TransferError> {
        let received = self.data.len() as u64 + chunk.len() as u64;
        if received > self.claimed {
            return Err(TransferError::Length {
                claimed: self.claimed,
                received,
            });
        }
        self.data.extend_from_slice(chunk);
        Ok(())
    }

    /// Verifies the length and checksum, and returns the message to pass to
    /// [`super::handle::Handle::install`].
    pub fn finish(mut self) -> Result<Message, TransferError> {
        let received = self.data.len() as u64;
        if received != self.claimed {
            return Err(TransferError::Length {
                claimed: self.claimed,
                received,
            });
        }
        if trimtab_proto::checksum(&self.data) != self.checksum {
            return Err(TransferError::Checksum);
        }

        self.message.snapshot.get_or_insert_default().data = self.data.freeze();
        Ok(self.message)
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Snapshot;

    use super::*;

    fn head(data: &[u8]) -> SnapshotHead {
        let message = Message {
            snapshot: Some(Box::new(Snapshot::default())),
            ..Message::default()
        };
        SnapshotHead {
            message: message.encode_to_vec().into(),
            data_length: data.len() as u64,
            data_checksum: trimtab_proto::checksum(data),
            ..SnapshotHead::default()
        }
    }

    #[test]
    fn snapshot_with_missing_or_changed_chunks_is_rejected() {
        let mut receiver = SnapshotReceiver::new(head(b"abcdef")).expect("begins");
        receiver.push(&Bytes::from_static(b"abc")).expect("fits");
        assert!(matches!(
            receiver.push(&Bytes::from_static(b"defg")),
            Err(TransferError::Length { .. })
        ));
        receiver.push(&Bytes::from_static(b"def")).expect("fits");
        let message = receiver.finish().expect("whole");
        assert_eq!(
            message.snapshot.expect("snapshot").data,
            b"abcdef".as_slice()
        );

        let mut short = SnapshotReceiver::new(head(b"abc")).expect("begins");
        short.push(&Bytes::from_static(b"ab")).expect("fits");
        assert!(matches!(short.finish(), Err(TransferError::Length { .. })));

        let mut changed = SnapshotReceiver::new(head(b"abc")).expect("begins");
        changed.push(&Bytes::from_static(b"abd")).expect("fits");
        assert_eq!(changed.finish(), Err(TransferError::Checksum));
    }

    #[test]
    fn snapshot_head_without_message_or_with_huge_size_is_rejected() {
        let none = SnapshotHead::default();
        assert_eq!(
            SnapshotReceiver::new(none).err(),
            Some(TransferError::NoMessage)
        );
        let huge = SnapshotHead {
            data_length: u64::MAX,
            ..head(b"")
        };
        let claimed = u64::MAX;
        assert_eq!(
            SnapshotReceiver::new(huge).err(),
            Some(TransferError::TooLarge { claimed })
        );
    }
}
