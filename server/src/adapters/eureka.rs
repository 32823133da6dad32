//! Eureka's REST API, for Spring Cloud applications. docs/guides/eureka.md describes it for users.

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
