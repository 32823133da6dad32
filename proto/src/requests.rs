//! The dimensions by which requests are counted: method, status and bucket set.

pub mod method;
mod status;

pub use self::status::{Outcome, Status};

/// Number of bucket sets. A sticky request belongs to the set given by the last digit of its bucket
/// number.
pub const BUCKET_SETS: u8 = 10;
