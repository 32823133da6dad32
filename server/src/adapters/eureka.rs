//! An implementation of the Eureka REST API for Spring Cloud applications.
//!
//! `server` dispatches requests. Writes go to `registration`, which uses `mapping` to convert them
//! into registry commands. Reads go to `fetch`, which serves the application `list` built from
//! service views.
//!
//! The Eureka protocol lacks two features that Trimtab needs:
//!
//! - It has no weights, so `slots` emulates them by repeating an instance in the client's
//!   round-robin rotation.
//! - Clients don't acknowledge updates, so `callers` works out which revision each client is using
//!   from the requests it makes.
//!
//! During a migration, `bridge` exchanges instances with the existing Eureka server.
//!
//! See `docs/guides/eureka.md` for the user guide.

mod acks;
mod bridge;
mod callers;
mod fetch;
mod format;
pub mod instance_info;
mod list;
pub mod mapping;
mod registration;
pub(crate) mod server;
pub mod settings;
mod slots;
mod warmup;
