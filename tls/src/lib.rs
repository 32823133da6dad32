//! Mutual TLS for Trimtab's replicas, clients and instances.
//!
//! [`Credentials`] loads a certificate, key and CA bundle from a directory and reloads them when
//! they change. The [`accept`] and [`connect`] modules use them to establish TLS 1.3 connections. A
//! peer's certificate determines its [`Identity`], which a [`RoleMapping`] turns into a [`Role`]
//! for authorization.
//!
//! To keep a missed renewal from causing an immediate outage, expired certificates still pass the
//! handshake for a grace period. Revoked identities never do.

#![allow(
    missing_docs,
    reason = "internal crate: items are only documented where the name isn't enough"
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
mod revocations;
pub mod roles;
mod verify;

pub use ca_file::CaFile;
pub use certificate::{Certificate, Identity};
pub use credentials::{Credentials, TlsError};
pub use revocations::Revocations;
pub use roles::{Role, RoleMapping};
pub use verify::Expected;
