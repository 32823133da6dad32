//! An admin client of the registry for deploy scripts: starts rollouts, changes weights, rolls
//! back, waits for callers, reads the status.
//!
//! [`AdminClient`] has a method for each request. It takes the types of [`change`] and [`rollout`],
//! and returns the messages of the protocol, which are in [`v1`]. They serialize with serde, and
//! `trimtab --output json` prints them in that form. Weights are in basis points, parts per 10,000.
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
//! Each change has a request id. If an answer is lost, the client sends the change again with the
//! same id until the deadline. The registry then repeats its first answer, so the change is made
//! once.

mod admin_client;
mod attempts;
mod clients;
mod convert;
mod fresh_reads;
mod members;
mod revocation;
mod sources;
mod stubs;

pub mod acks;
#[cfg(feature = "args")]
pub mod args;
pub mod change;
pub mod percent;
pub mod rollout;
pub mod snapshot;
pub mod sync_stream;
pub mod watch;

pub use admin_client::AdminClient;
pub use trimtab_proto::v1;
pub use trimtab_proto::view::ServiceView;
