//! Downloads a snapshot file and checks it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use tonic::Streaming;
use trimtab_proto::Checksum;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::save_snapshot_response::Part;

use trimtab_client::Error;

/// The name of the request in errors.
pub(crate) const REQUEST: &str = "SaveSnapshot";

/// The time limit for a chunk. Encoding the largest state takes seconds.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of a snapshot file.
const FILE_BYTES_MAX: u64 = (1 << 30) + (1 << 20);

/// A snapshot file in chunks.
#[derive(Debug)]
pub struct SnapshotDownload {
    parts: Streaming<wire::SaveSnapshotResponse>,
    /// The time limit for a chunk.
    chunk_timeout: Duration,
    verifier: Verifier,
}

/// The state of the download so far.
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

    /// Returns the next chunk of at most 1 MiB, or `None` after a complete and undamaged file. Do
    /// not use the file before that.
    ///
    /// # Errors
    /// [`Error::Malformed`]: chunks are missing or damaged, or the file has more than 1,025 MiB.
    /// [`Error::DeadlineExceeded`]: no chunk arrived within 30 seconds, or within the deadline of the
    /// client if that is shorter. Other errors: the stream broke.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.verifier.is_complete {
            return Ok(None);
        }

        let response = timeout(self.chunk_timeout, self.parts.message())
            .await
            .map_err(|_| Error::DeadlineExceeded {
                waiting_for: "the next piece of the snapshot".to_owned(),
                after: self.chunk_timeout,
            })?
            .map_err(|status| Error::from_status(REQUEST, status))?;
        self.verifier
            .take(response.and_then(|response| response.part))
    }
}

impl Verifier {
    fn take(&mut self, part: Option<Part>) -> Result<Option<Bytes>, Error> {
        match part {
            Some(Part::Chunk(chunk)) => {
                self.length += chunk.len() as u64;
                if self.length > FILE_BYTES_MAX {
                    return Err(malformed("it does not end"));
                }
                self.checksum.update(&chunk);
                Ok(Some(chunk))
            }
            Some(Part::End(end)) => self.end(&end).map(|()| None),
            None => Err(malformed("it ended too early")),
        }
    }

    fn end(&mut self, end: &wire::SnapshotEnd) -> Result<(), Error> {
        let found = self.length;
        if end.length != found {
            let expected = end.length;
            return Err(malformed(&format!("it has {found} bytes, not {expected}")));
        }
        if end.checksum != self.checksum.finish() {
            return Err(malformed("its checksum does not match"));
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
            let taken = verifier.take(Some(Part::Chunk(chunk.clone())));
            assert_eq!(taken.unwrap(), Some(chunk));
        }
        let taken = verifier.take(last).map_err(|error| error.to_string());
        assert_eq!(verifier.is_complete, taken.is_ok());
        taken
    }

    #[test]
    fn assembled_snapshot_must_match_its_checksum() {
        assert_eq!(after(&["abc", "def"], end(b"abcdef")), Ok(None));
        let rejected = |chunks: &[&'static str], last, why: &str| {
            let error = after(chunks, last).unwrap_err();
            assert!(error.contains(why), "{error}");
        };
        rejected(&["abc"], end(b"abcdef"), "it has 3 bytes, not 6");
        rejected(&["abd", "cef"], end(b"abcdef"), "checksum does not match");
        rejected(&["abc"], None, "it ended too early");
        rejected(&[], None, "it ended too early");
    }

    #[test]
    fn a_file_that_does_not_end_is_not_taken_for_ever() {
        let mut verifier = Verifier {
            length: FILE_BYTES_MAX,
            ..Verifier::default()
        };
        let more = verifier.take(Some(Part::Chunk(Bytes::from_static(b"x"))));
        assert!(more.unwrap_err().to_string().contains("does not end"));
    }
}
