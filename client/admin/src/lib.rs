//! An admin client of the registry for deploy scripts: changes weights, rolls back, waits for
//! callers, reads the status.
//!
//! [`AdminClient`] has a method for each request. The other modules are plain data. The data
//! serializes with serde, and `trimtab --output json` prints it in that form. Weights are in basis
//! points, parts per 10,000.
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
mod convert;
mod fresh_reads;
mod progress;
mod route;
mod serde_helpers;
mod stubs;

pub mod acks;
pub mod change;
pub mod clients;
pub mod cluster_status;
pub mod history;
pub mod mass_expiry;
pub mod members;
pub mod revocation;
pub mod service_status;
pub mod snapshot;
pub mod watch;

pub use admin_client::AdminClient;
