//! The keys of the table of calls: method, status, and the set of the bucket.

pub mod method;
mod status;

pub use self::status::{Outcome, Status};

/// Sticky calls are counted in this many sets, by the last digit of their bucket.
pub const BUCKET_SETS: u8 = 10;
