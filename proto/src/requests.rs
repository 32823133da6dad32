//! The dimensions by which requests are counted: method, status and bucket set.

pub mod method;
mod status;

pub use self::status::{Outcome, Status};

/// Number of bucket sets.
///
/// Load reports count sticky requests per set of buckets, rather than per bucket. A bucket's set is
/// the last digit of its number, so bucket 4711 is in set 1.
pub const BUCKET_SETS: u8 = 10;
