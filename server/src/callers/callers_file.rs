//! Keeps the callers of this replica in a file, for the time after a restart.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use prost::Message as _;
use tracing::warn;
use trimtab_proto::internal::v1::CallersFile;

use crate::callers::lost_callers::Loss;
use crate::raft::storage::private_files::replace_file;

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "callers";

const CHECKSUM_BYTES: usize = 8;

/// Contents of the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeptCallers {
    /// Whether the replica stopped in order. After a crash, callers of the last second are missing.
    pub are_complete: bool,
    pub losses: Vec<Loss>,
}

/// Reads the file. Returns `None` if it is missing or damaged.
pub fn read(directory: &Path) -> Option<KeptCallers> {
    let path = directory.join(FILE_NAME);
    let read = fs::read(&path).and_then(|bytes| {
        decode(&bytes).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "it is damaged"))
    });
    match read {
        Ok(callers) => Some(callers),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!(path = %path.display(), %error, "earlier callers are not known");
            None
        }
    }
}

/// Replaces the file.
pub fn write(directory: &Path, callers: &KeptCallers) -> io::Result<()> {
    let file = CallersFile {
        are_complete: callers.are_complete,
        losses: callers.losses.iter().cloned().map(Into::into).collect(),
    };
    let payload = file.encode_to_vec();
    let mut bytes = trimtab_proto::checksum(&payload).to_le_bytes().to_vec();
    bytes.extend(payload);
    replace_file(&directory.join(FILE_NAME), &bytes)
}

fn decode(bytes: &[u8]) -> Option<KeptCallers> {
    let (checksum, payload) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    if u64::from_le_bytes(*checksum) != trimtab_proto::checksum(payload) {
        return None;
    }
    let file = CallersFile::decode(payload).ok()?;
    Some(KeptCallers {
        are_complete: file.are_complete,
        losses: file.losses.into_iter().map(Loss::from).collect(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::callers::connected::callers::{CallersByService, ServiceCallers};

    #[test]
    fn damaged_or_lost_file_differs_from_an_empty_list() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(FILE_NAME);
        assert_eq!(read(directory.path()), None);
        let callers = ServiceCallers {
            ids: vec![7, u64::MAX],
            stock: [("shop (gRPC Go 1.80)".to_owned(), 3)].into(),
        };
        let kept = KeptCallers {
            are_complete: true,
            losses: vec![Loss {
                age: Duration::from_millis(1_500),
                callers: CallersByService::from([("catalog".to_owned(), callers)]),
            }],
        };
        for kept in [&kept, &KeptCallers::default(), &kept] {
            write(directory.path(), kept).expect("written");
            assert_eq!(read(directory.path()).as_ref(), Some(kept));
        }
        let whole = fs::read(&path).expect("readable");
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).expect("written");
            assert_eq!(read(directory.path()), None);
        }
    }
}
