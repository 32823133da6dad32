//! The dimensions by which requests are counted: method, status and bucket set.

pub mod method;
mod status;

pub use self::status::{Outcome, Status};

/// Number of sets that sticky requests are divided into, by the last digit of their bucket.
pub const BUCKET_SETS: u8 = 10;
