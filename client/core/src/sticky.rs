//! Session affinity: sticky keys and the buckets they hash to.

use std::fmt;
use std::sync::Arc;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Extensions, request};
use xxhash_rust::xxh3::xxh3_64;

/// The number of buckets. Each corresponds to one basis point of route weight.
pub const BUCKETS: u16 = 10_000;

/// The request header that carries the bucket, as a decimal number from 0 to 9999.
pub const BUCKET_HEADER: HeaderName = HeaderName::from_static("trimtab-bucket");

/// A key that keeps related requests on one release, such as a user, session or cart ID.
///
/// Requests with the same key go to the same group as long as the route is unchanged and the group
/// is reachable. Retries may go to a different group.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StickyKey {
    bytes: Arc<[u8]>,
}

/// A number from 0 to 9999 that selects a request's group. Keys hash evenly across all [`BUCKETS`].
///
/// If a request's extensions contain both a `Bucket` and a [`StickyKey`], the bucket selects the
/// group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bucket(u16);

/// A request's sticky key and bucket. Both are unset by default.
#[derive(Debug, Clone, Default)]
pub struct Affinity {
    /// An explicit bucket, which takes precedence over the key's bucket.
    pub bucket: Option<Bucket>,
    /// The request's sticky key.
    pub key: Option<StickyKey>,
}

// === impl StickyKey ===

impl StickyKey {
    /// Creates a key by copying a string or byte slice of any length, including an empty one.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Self {
            bytes: key.as_ref().into(),
        }
    }

    /// Returns the key's bucket, which is its 64-bit XXH3 hash modulo [`BUCKETS`].
    ///
    /// The bucket depends only on the key, so every caller computes the same one.
    pub fn bucket(&self) -> Bucket {
        Bucket((self.hash() % u64::from(BUCKETS)) as u16)
    }

    pub(crate) fn hash(&self) -> u64 {
        xxh3_64(&self.bytes)
    }
}

/// Redacts the key, which may contain personal data.
impl fmt::Debug for StickyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StickyKey").finish_non_exhaustive()
    }
}

// === impl Bucket ===

impl Bucket {
    /// Creates a bucket, or returns `None` if `number` isn't less than [`BUCKETS`].
    pub fn new(number: u16) -> Option<Self> {
        (number < BUCKETS).then_some(Self(number))
    }

    /// Returns the bucket number, which is less than [`BUCKETS`].
    pub fn number(self) -> u16 {
        self.0
    }

    /// Parses the first [`BUCKET_HEADER`] value.
    ///
    /// Returns `None` if the header is missing, contains anything but ASCII digits or is out of
    /// range. With tonic, use `Bucket::from_headers(request.metadata().as_ref())`.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let digits = headers.get(BUCKET_HEADER)?.to_str().ok()?;

        // `parse` alone would accept a leading `+`.
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Self::new(digits.parse().ok()?)
    }

    /// Sets [`BUCKET_HEADER`] to this bucket, replacing any existing values.
    ///
    /// # Panics
    ///
    /// Panics if the map is at its maximum size, like [`HeaderMap::insert`].
    pub fn write_to(self, headers: &mut HeaderMap) {
        headers.insert(BUCKET_HEADER, HeaderValue::from(self.0));
    }
}

// === impl Affinity ===

impl Affinity {
    /// Reads the bucket and key from a request's extensions, falling back to [`BUCKET_HEADER`] for
    /// the bucket.
    pub fn from_request(request: &request::Parts) -> Self {
        let extensions: &Extensions = &request.extensions;
        let from_header = || Bucket::from_headers(&request.headers);
        Self {
            bucket: extensions.get().copied().or_else(from_header),
            key: extensions.get().cloned(),
        }
    }

    /// Returns the explicit bucket if there is one, or else the key's bucket.
    pub(crate) fn bucket(&self) -> Option<Bucket> {
        self.bucket
            .or_else(|| self.key.as_ref().map(StickyKey::bucket))
    }
}
