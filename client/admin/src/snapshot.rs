//! Downloads and verifies snapshot files.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tonic::Streaming;
use trimtab_proto::Checksum;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::save_snapshot_response::Part;

use trimtab_client::Error;

/// The RPC name shown in errors.
pub(crate) const REQUEST: &str = "SaveSnapshot";

/// Per-chunk timeout. Encoding a very large state can take several seconds.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum snapshot file size: 1 GiB of state, plus 1 MiB of headroom.
const FILE_BYTES_MAX: u64 = (1 << 30) + (1 << 20);

/// A snapshot download, streamed in chunks.
#[derive(Debug)]
pub struct SnapshotDownload {
    parts: Streaming<wire::SaveSnapshotResponse>,
    chunk_timeout: Duration,
    verifier: Verifier,
}

/// Tracks the length and checksum of the data received so far.
#[derive(Debug, Default)]
struct Verifier {
    checksum: Checksum,
    length: u64,
    is_complete: bool,
}

impl SnapshotDownload {
    pub(crate) fn new(
        parts: Streaming<wire::SaveSnapshotResponse>,
        timeout: Option<Duration>,
    ) -> Self {
        Self {
            parts,
            chunk_timeout: timeout.map_or(CHUNK_TIMEOUT, |timeout| timeout.min(CHUNK_TIMEOUT)),
            verifier: Verifier::default(),
        }
    }

    /// Returns the next chunk (at most 1 MiB), or `None` once the whole file has been verified.
    ///
    /// Don't use the file until this returns `None`.
    ///
    /// # Errors
    /// - [`Error::Malformed`] if the file is truncated, corrupt or larger than 1,025 MiB.
    /// - [`Error::DeadlineExceeded`] if no chunk arrives within 30 seconds or the client's timeout,
    ///   whichever is shorter.
    ///
    /// Any other error means that the stream failed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.verifier.is_complete {
            return Ok(None);
        }

        let response = timeout(self.chunk_timeout, self.parts.message())
            .await
            .map_err(|_| Error::deadline_exceeded("the next snapshot chunk", self.chunk_timeout))?
            .map_err(|status| Error::from_status(REQUEST, status))?;
        self.verifier
            .verify_part(response.and_then(|response| response.part))
    }
}

impl Verifier {
    fn verify_part(&mut self, part: Option<Part>) -> Result<Option<Bytes>, Error> {
        match part {
            Some(Part::Chunk(chunk)) => {
                self.length += chunk.len() as u64;
                if self.length > FILE_BYTES_MAX {
                    return Err(malformed("size limit exceeded"));
                }
                self.checksum.update(&chunk);
                Ok(Some(chunk))
            }
            Some(Part::End(end)) => self.verify_end(&end).map(|()| None),
            None => Err(malformed("unexpected end of stream")),
        }
    }

    fn verify_end(&mut self, end: &wire::SnapshotEnd) -> Result<(), Error> {
        let found = self.length;
        if end.length != found {
            let expected = end.length;
            return Err(malformed(&format!(
                "expected {expected} bytes, got {found}"
            )));
        }
        if end.checksum != self.checksum.finish() {
            return Err(malformed("checksum mismatch"));
        }
        self.is_complete = true;
        Ok(())
    }
}

fn malformed(reason: &str) -> Error {
    Error::Malformed(format!("snapshot: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(content: &[u8]) -> Option<Part> {
        Some(Part::End(wire::SnapshotEnd {
            length: content.len() as u64,
            checksum: trimtab_proto::checksum(content),
        }))
    }

    fn after(chunks: &[&'static str], last: Option<Part>) -> Result<Option<Bytes>, String> {
        let mut verifier = Verifier::default();
        for chunk in chunks {
            let chunk = Bytes::from_static(chunk.as_bytes());
            let result = verifier.verify_part(Some(Part::Chunk(chunk.clone())));
            assert_eq!(result.unwrap(), Some(chunk));
        }
        let result = verifier
            .verify_part(last)
            .map_err(|error| error.to_string());
        assert_eq!(verifier.is_complete, result.is_ok());
        result
    }

    #[test]
    fn assembled_snapshot_must_match_its_checksum() {
        assert_eq!(after(&["abc", "def"], end(b"abcdef")), Ok(None));
        let rejected = |chunks: &[&'static str], last, why: &str| {
            let error = after(chunks, last).unwrap_err();
            assert!(error.contains(why), "{error}");
        };
        rejected(&["abc"], end(b"abcdef"), "expected 6 bytes, got 3");
        rejected(&["abd", "cef"], end(b"abcdef"), "checksum mismatch");
        rejected(&["abc"], None, "unexpected end of stream");
        rejected(&[], None, "unexpected end of stream");
    }

    #[test]
    fn oversized_snapshot_is_rejected() {
        let mut verifier = Verifier {
            length: FILE_BYTES_MAX,
            ..Verifier::default()
        };
        let more = verifier.verify_part(Some(Part::Chunk(Bytes::from_static(b"x"))));
        assert!(
            more.unwrap_err()
                .to_string()
                .contains("size limit exceeded")
        );
    }
}
