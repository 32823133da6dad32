//! Snapshot files for operators: saved from a running replica or a data directory, inspected, and
//! restored to a new cluster.
//!
//! Files are written atomically ([`atomic_file`]). They have a version and a checksum, which are
//! checked before the contents are used.

pub mod atomic_file;
pub mod data_dir;
pub mod error;
pub mod file;
pub mod format;
pub mod restore;
pub mod summary;

#[cfg(test)]
mod tests;
