//! Backup and restore.
//!
//! Operators save a snapshot file from a running replica or a data directory, and can then inspect
//! it or restore it as a new cluster. Files are written atomically ([`atomic_file`]), and their
//! version and checksum are verified before the contents are used.

pub mod atomic_file;
pub mod data_dir;
pub mod error;
pub mod file;
pub mod format;
pub mod restore;
pub mod summary;

#[cfg(test)]
mod tests;
