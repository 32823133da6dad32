//! Keeps the numbers of callers in a file. Otherwise a restart of all replicas would forget them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use prost::Message as _;
use tracing::warn;
use trimtab_proto::internal::v1::CallersFile;

use crate::callers::wait_after_loss::Loss;
use crate::raft::storage::private_files::replace_file;

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "callers";

const CHECKSUM_BYTES: usize = 8;

/// Reads the file. The result is empty if the file is missing or damaged.
pub fn read(directory: &Path) -> Vec<Loss> {
    let path = directory.join(FILE_NAME);
    let read = fs::read(&path).and_then(|bytes| {
        decode(&bytes).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "it is damaged"))
    });
    read.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            warn!(path = %path.display(), %error, "earlier callers are not known");
        }
        Vec::new()
    })
}

/// Replaces the file. A failure is only logged: the other replicas have the same numbers.
pub fn write(directory: &Path, losses: &[Loss]) {
    let losses = losses.iter().map(Into::into).collect();
    let payload = CallersFile { losses }.encode_to_vec();
    let mut bytes = trimtab_proto::checksum(&payload).to_le_bytes().to_vec();
    bytes.extend(payload);
    if let Err(error) = replace_file(&directory.join(FILE_NAME), &bytes) {
        warn!(%error, "cannot save the numbers of callers");
    }
}

fn decode(bytes: &[u8]) -> Option<Vec<Loss>> {
    let (checksum, payload) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    if u64::from_le_bytes(*checksum) != trimtab_proto::checksum(payload) {
        return None;
    }
    let file = CallersFile::decode(payload).ok()?;
    Some(file.losses.into_iter().map(Loss::from).collect())
}

#[cfg(test)]
mod tests {
    use trimtab_registry::name::ServiceName;

    use super::*;
    use crate::callers::wait_after_loss::Cause;

    #[test]
    fn file_is_read_whole_or_not_at_all() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(FILE_NAME);
        assert_eq!(read(directory.path()), []);
        let mut loss = Loss {
            replica: 2,
            cause: Cause::Hung,
            is_outage: true,
            ..Loss::default()
        };
        let catalog = ServiceName::parse("catalog").expect("valid");
        loss.expected.update(
            &catalog,
            &crate::callers::counts::Origin::Xds("shop".into()),
            |_| 3,
        );
        let losses = [loss];
        write(directory.path(), &losses);
        assert_eq!(read(directory.path()), losses);
        let whole = fs::read(&path).expect("readable");
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).expect("written");
            assert_eq!(read(directory.path()), []);
        }
    }
}
