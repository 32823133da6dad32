//! TLS for replicas, clients and instances: certificate files that can change, identities, roles,
//! and connections.
//!
//! [`Credentials`] reads three files of a directory, and reads them again when they change. The
//! other modules make decisions without I/O.

#![allow(
    missing_docs,
    reason = "this crate is no library for others: a comment stands where a name does not say enough"
)]

pub mod accept;
mod ca_file;
pub mod certificate;
pub mod connect;
pub mod credentials;
mod directory;
#[cfg(feature = "issue")]
pub mod issue;
pub mod limited_socket;
mod path;
pub mod probe;
mod provider;
pub mod roles;
mod verify;

pub use ca_file::CaFile;
pub use certificate::{Certificate, Identity};
pub use credentials::{Credentials, TlsError};
pub use roles::{Role, RoleMapping};
pub use verify::Expected;
