//! Session affinity: keys of calls, and the buckets that they belong to.

use std::fmt;
use std::sync::Arc;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Extensions, request};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

/// The number of buckets. A bucket is one basis point of a route.
pub const BUCKETS: u16 = 10_000;

/// The request header with the bucket, as a decimal number from 0 to 9999.
pub const BUCKET_HEADER: HeaderName = HeaderName::from_static("trimtab-bucket");

/// Identifies a user, session or cart. Calls with the same key go to the same group, while the
/// route stays the same and that group can be reached. A retry may go to another group.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StickyKey {
    bytes: Arc<[u8]>,
}

/// One of the [`BUCKETS`] equal parts into which all keys are divided, numbered from 0 to 9999.
///
/// In the extensions of a request, it has priority over a [`StickyKey`] for the choice of the
/// group. It is serialized as its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Bucket(u16);

/// The key or bucket of a call. Default: none.
#[derive(Debug, Clone, Default)]
pub struct Affinity {
    /// The bucket in the request. It has priority over the key.
    pub bucket: Option<Bucket>,
    /// The key of the call.
    pub key: Option<StickyKey>,
}

// === impl StickyKey ===

impl StickyKey {
    /// Creates a key from a copy of a name or of any other bytes. Any length is valid, including 0.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Self {
            bytes: key.as_ref().into(),
        }
    }

    /// Returns the bucket of the key: XXH3 (64 bits) of its bytes, modulo [`BUCKETS`]. It depends
    /// only on the key, so it is the same on each path to a service.
    pub fn bucket(&self) -> Bucket {
        Bucket((self.hash() % u64::from(BUCKETS)) as u16)
    }

    pub(crate) fn hash(&self) -> u64 {
        xxh3_64(&self.bytes)
    }
}

/// Omits the key: it may be the name of a person, which must not appear in logs.
impl fmt::Debug for StickyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StickyKey").finish_non_exhaustive()
    }
}

// === impl Bucket ===

impl Bucket {
    /// Creates the bucket with this number. Returns `None` unless it is below [`BUCKETS`].
    pub fn new(number: u16) -> Option<Self> {
        (number < BUCKETS).then_some(Self(number))
    }

    /// Returns the number of the bucket, which is below [`BUCKETS`].
    pub fn number(self) -> u16 {
        self.0
    }

    /// Reads the first value of [`BUCKET_HEADER`]. Returns `None` if it is missing, has anything
    /// but ASCII digits, or is not below [`BUCKETS`]. With tonic:
    /// `Bucket::from_headers(request.metadata().as_ref())`.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let digits = headers.get(BUCKET_HEADER)?.to_str().ok()?;

        // `parse` alone would accept a leading `+`.
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Self::new(digits.parse().ok()?)
    }

    /// Sets [`BUCKET_HEADER`] to the number of the bucket, and removes its earlier values.
    ///
    /// # Panics
    /// As [`HeaderMap::insert`] does, if the map has reached its maximum size.
    pub fn write_to(self, headers: &mut HeaderMap) {
        headers.insert(BUCKET_HEADER, HeaderValue::from(self.0));
    }
}

// === impl Affinity ===

impl Affinity {
    /// Reads the bucket and the key from the extensions of a request. Without a bucket there, it
    /// reads the header.
    pub fn from_request(request: &request::Parts) -> Self {
        let extensions: &Extensions = &request.extensions;
        let from_header = || Bucket::from_headers(&request.headers);
        Self {
            bucket: extensions.get().copied().or_else(from_header),
            key: extensions.get().cloned(),
        }
    }

    /// The bucket of the call, or the bucket of its key.
    pub(crate) fn bucket(&self) -> Option<Bucket> {
        self.bucket
            .or_else(|| self.key.as_ref().map(StickyKey::bucket))
    }
}
