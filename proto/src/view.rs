//! Encodes and decodes a whole view.
//!
//! Instances of a release have mostly the same metadata. It would be most of a view, so each pair
//! is sent once.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Deref;

use bytes::Bytes;
use prost::Message;
use serde::Serialize;

use crate::checksum;
use crate::v1::{SharedMetadata, View, ViewUpdate};

/// Maximum size of the shared metadata after it is copied to its instances, in bytes. A registry
/// sends at most a third of it. Without a limit, a small message could fill the memory of a caller.
const COPIED_BYTES_MAX: usize = 64 << 20;

/// The bytes that a metadata pair takes in a message, besides its key and value.
const PAIR_OVERHEAD_BYTES: usize = 6;

/// Why a [`ViewUpdate`] has no valid view.
#[derive(Debug, thiserror::Error)]
#[error("view of {service}: {reason}")]
pub struct InvalidView {
    service: String,
    reason: Defect,
}

/// What's wrong with an encoded view.
#[derive(Debug, thiserror::Error)]
enum Defect {
    #[error("its checksum is wrong")]
    Checksum,
    #[error("it cannot be decoded: {source}")]
    Decode { source: prost::DecodeError },
    #[error("it has revision {revision} of {service}, and was sent as revision {sent_as}")]
    Mismatch {
        service: String,
        revision: u64,
        sent_as: u64,
    },
    #[error("its metadata has more than {COPIED_BYTES_MAX} bytes")]
    MetadataTooLarge,
    #[error("it has metadata for the missing instance {index}")]
    MissingInstance { index: u32 },
}

/// A decoded view, as a replica reported it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ServiceView {
    /// What callers receive.
    #[serde(flatten)]
    pub view: View,
    /// Whether the view may be old, because the replica has no leader.
    pub possibly_stale: bool,
}

impl Deref for ServiceView {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

/// Encodes a view whose instances have all their metadata. Equal views have equal bytes.
pub fn encode(mut view: View) -> ViewUpdate {
    share_metadata(&mut view);
    let bytes = Bytes::from(view.encode_to_vec());
    ViewUpdate {
        service: view.service,
        revision: view.revision,
        checksum: checksum(&bytes),
        view: bytes,
    }
}

/// Decodes a view. Its instances have all their metadata, and `shared_metadata` is empty.
///
/// # Errors
/// The checksum is wrong, or the bytes are not a view of that service and revision.
pub fn decode(update: &ViewUpdate) -> Result<View, InvalidView> {
    let invalid = |reason: Defect| InvalidView {
        service: update.service.clone(),
        reason,
    };

    if checksum(&update.view) != update.checksum {
        return Err(invalid(Defect::Checksum));
    }

    let mut view =
        View::decode(update.view.clone()).map_err(|source| invalid(Defect::Decode { source }))?;
    if view.service != update.service || view.revision != update.revision {
        return Err(invalid(Defect::Mismatch {
            service: view.service,
            revision: view.revision,
            sent_as: update.revision,
        }));
    }

    copy_shared_metadata(&mut view).map_err(invalid)?;
    Ok(view)
}

/// Moves each pair that several instances have to `shared_metadata`.
fn share_metadata(view: &mut View) {
    let mut pairs: BTreeMap<(String, String), Vec<u32>> = BTreeMap::new();
    for (index, instance) in (0..).zip(&mut view.instances) {
        for pair in take(&mut instance.metadata) {
            pairs.entry(pair).or_default().push(index);
        }
    }

    for ((key, value), instance_indexes) in pairs {
        if let [only] = instance_indexes[..] {
            view.instances[only as usize].metadata.insert(key, value);
        } else {
            view.shared_metadata.push(SharedMetadata {
                key,
                value,
                instance_indexes,
            });
        }
    }
}

fn copy_shared_metadata(view: &mut View) -> Result<(), Defect> {
    let mut copied_bytes = 0;
    for shared in take(&mut view.shared_metadata) {
        for index in shared.instance_indexes {
            copied_bytes += shared.key.len() + shared.value.len() + PAIR_OVERHEAD_BYTES;
            if copied_bytes > COPIED_BYTES_MAX {
                return Err(Defect::MetadataTooLarge);
            }

            let Some(instance) = view.instances.get_mut(index as usize) else {
                return Err(Defect::MissingInstance { index });
            };
            instance
                .metadata
                .insert(shared.key.clone(), shared.value.clone());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::proptest;

    use super::*;
    use crate::v1::Instance;

    fn view_with(metadata: impl IntoIterator<Item = BTreeMap<String, String>>) -> View {
        let instances = metadata.into_iter().map(|metadata| Instance {
            metadata,
            ..Instance::default()
        });
        View {
            instances: instances.collect(),
            ..View::default()
        }
    }

    /// Decodes a view of one instance that has a pair of `bytes` for each of `instance_indexes`.
    fn decode_shared(bytes: usize, instance_indexes: Vec<u32>) -> Result<View, InvalidView> {
        let mut view = view_with([BTreeMap::new()]);
        view.shared_metadata.push(SharedMetadata {
            key: "k".to_owned(),
            value: "v".repeat(bytes - 1),
            instance_indexes,
        });
        decode(&encode(view))
    }

    proptest! {
        #[test]
        fn decoded_view_equals_the_original(metadata in vec(btree_map("[a-c]", "[x-z]?", 0..4), 0..8)) {
            let view = view_with(metadata);
            assert_eq!(decode(&encode(view.clone())).unwrap(), view);
        }
    }

    #[test]
    fn shared_pair_is_sent_once_also_beside_pairs_that_differ() {
        let view = view_with((0..100).map(|number| {
            let host = ("host".to_owned(), format!("web-{number}"));
            BTreeMap::from([host, ("build".to_owned(), "6f1c2d9e".to_owned())])
        }));
        let bytes = encode(view).view;
        assert_eq!(
            bytes
                .windows(8)
                .filter(|window| window == b"6f1c2d9e")
                .count(),
            1
        );
        let sent = View::decode(bytes).unwrap();
        assert_eq!(sent.instances[7].metadata["host"], "web-7");
    }

    #[test]
    fn metadata_of_a_missing_instance_is_refused() {
        assert!(decode_shared(2, vec![0]).is_ok());
        let error = decode_shared(2, vec![1]).unwrap_err();
        assert!(error.to_string().contains("missing instance 1"), "{error}");
    }

    #[test]
    fn small_message_cannot_fill_the_memory() {
        assert!(decode_shared(1 << 20, vec![0; 63]).is_ok());
        let error = decode_shared(1 << 20, vec![0; 64]).unwrap_err();
        assert!(error.to_string().contains("more than"), "{error}");
    }
}
