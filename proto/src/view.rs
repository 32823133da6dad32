//! Encodes and decodes complete views.
//!
//! A release's instances share most of their metadata, and repeating it for every instance would
//! dominate the view's size. The encoding therefore includes each key-value pair only once.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Deref;

use bytes::Bytes;
use prost::Message;
use serde::Serialize;

use crate::checksum;
use crate::v1::{SharedMetadata, View, ViewUpdate};

/// Maximum expanded size of a view's shared metadata, in bytes. This keeps a small message from
/// exhausting a caller's memory. A registry never sends more than a third of this limit.
const EXPANDED_BYTES_MAX: usize = 64 << 20;

/// Encoding overhead per metadata pair, in addition to its key and value.
const PAIR_OVERHEAD_BYTES: usize = 6;

/// The error returned when a [`ViewUpdate`] doesn't contain a valid view.
#[derive(Debug, thiserror::Error)]
#[error("invalid view of {service}: {reason}")]
pub struct InvalidView {
    service: String,
    reason: Defect,
}

/// What's wrong with an encoded view.
#[derive(Debug, thiserror::Error)]
enum Defect {
    #[error("checksum mismatch")]
    Checksum,
    #[error("failed to decode: {source}")]
    Decode { source: prost::DecodeError },
    #[error("expected revision {sent_as}, got revision {revision} of {service}")]
    Mismatch {
        service: String,
        revision: u64,
        sent_as: u64,
    },
    #[error("metadata expands to more than {EXPANDED_BYTES_MAX} bytes")]
    MetadataTooLarge,
    #[error("metadata refers to missing instance {index}")]
    MissingInstance { index: u32 },
}

/// A decoded view returned by a replica.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ServiceView {
    /// The view that callers receive.
    #[serde(flatten)]
    pub view: View,
    /// Whether the view may be stale because the replica has no leader.
    pub possibly_stale: bool,
}

impl ServiceView {
    /// Pairs a decoded view with whether the replica that sent it had no leader.
    pub fn new(view: View, possibly_stale: bool) -> Self {
        Self {
            view,
            possibly_stale,
        }
    }
}

impl Deref for ServiceView {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

/// Encodes a view deterministically, deduplicating its instances' metadata.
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

/// Decodes a view, moving `shared_metadata` back into each instance.
///
/// # Errors
///
/// Fails if the checksum doesn't match, the view is malformed or too large, or its service or
/// revision differs from the update's.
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

    expand_shared_metadata(&mut view).map_err(invalid)?;
    Ok(view)
}

/// Moves pairs that appear on multiple instances into `shared_metadata`.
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

fn expand_shared_metadata(view: &mut View) -> Result<(), Defect> {
    let mut expanded_bytes = 0;
    for shared in take(&mut view.shared_metadata) {
        for index in shared.instance_indexes {
            expanded_bytes += shared.key.len() + shared.value.len() + PAIR_OVERHEAD_BYTES;
            if expanded_bytes > EXPANDED_BYTES_MAX {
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

    /// Round-trips a single-instance view with one shared pair of size `bytes`, assigned to
    /// `instance_indexes`.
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
    fn shared_metadata_is_deduplicated_per_pair() {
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
    fn rejects_metadata_for_missing_instance() {
        assert!(decode_shared(2, vec![0]).is_ok());
        let error = decode_shared(2, vec![1]).unwrap_err();
        assert!(
            matches!(error.reason, Defect::MissingInstance { index: 1 }),
            "{error}"
        );
    }

    #[test]
    fn rejects_excessive_metadata_expansion() {
        assert!(decode_shared(1 << 20, vec![0; 63]).is_ok());
        let error = decode_shared(1 << 20, vec![0; 64]).unwrap_err();
        assert!(matches!(error.reason, Defect::MetadataTooLarge), "{error}");
    }
}
