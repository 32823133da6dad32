//! A client for Trimtab's admin API, for deploy scripts and other tooling.
//!
//! Use [`AdminClient`] to start rollouts, shift traffic, roll back, wait for callers and query
//! status. Its methods take the request types in [`change`] and [`rollout`] and return protocol
//! messages from [`v1`], which serialize with serde to the same format as `trimtab --output json`.
//! Weights are in basis points (parts per 10,000).
//!
//! ```no_run
//! use trimtab_admin::AdminClient;
//! use trimtab_client::registry::Replicas;
//!
//! # async fn script() -> Result<(), trimtab_client::Error> {
//! let registry = AdminClient::new(Replicas::parse("127.0.0.1:7070")?);
//! let status = registry.describe("catalog").await?;
//! println!("{} groups", status.groups.len());
//! # Ok(())
//! # }
//! ```
//!
//! Every change carries a request ID. If a response is lost, the client retries with the same ID
//! until it times out, and the registry replays its original response instead of applying the
//! change twice.

#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

mod admin_client;
mod attempts;
mod clients;
mod convert;
mod fresh_reads;
mod members;
mod revocation;
mod sources;
mod stubs;

#[cfg(feature = "args")]
pub mod args;
pub mod change;
pub mod percent;
pub mod rollout;
pub mod snapshot;
pub mod sync_stream;
pub mod watch;

pub use admin_client::AdminClient;
#[doc(inline)]
pub use trimtab_client::registry::Acks;
pub use trimtab_proto::v1;
pub use trimtab_proto::view::ServiceView;
