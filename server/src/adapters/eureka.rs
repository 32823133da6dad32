//! An implementation of the Eureka REST API for Spring Cloud applications.
//!
//! `server` dispatches requests. Writes go to `registration`, which uses `mapping` to convert them
//! into registry commands. Reads go to `fetch`, which serves the application `list` built from
//! service views.
//!
//! Eureka has neither weights nor acks, so `slots` emulates weights with repeated round-robin
//! entries, and `callers` infers acks from polling behavior. During a migration, `bridge` exchanges
//! instances with the existing Eureka server.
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
