//! Admission control, which decides whether to serve, delay or reject each request.
//!
//! All HTTP-based protocols share the middleware in `stack`, which builds on three components:
//!
//! - `methods` maps each request to its required permission and its cost class.
//! - `quota` limits the resources that each *tenant* can use. Every client is a tenant, except for
//!   operators, deployers, replicas and fully trusted plaintext clients.
//! - `memory_overload` monitors memory use and rejects new callers near the limit.
//!
//! New limits belong in the method table or in `limits`. See `SECURITY.md` for the resulting
//! guarantees.

pub(crate) mod connection;
pub mod decoded_size;
mod filter;
pub(crate) mod http_error;
pub(crate) mod limits;
pub(crate) mod memory_overload;
pub(crate) mod methods;
pub mod pressure_level;
pub(crate) mod quota;
pub(crate) mod rejection;
mod request_body;
pub(crate) mod request_metrics;
pub(crate) mod respond;
pub(crate) mod response_body;
pub(crate) mod stack;
mod stream_buffer;
mod throttle_identity;
mod unknown_fields;
pub(crate) mod unsent;
