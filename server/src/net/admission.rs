//! Decides whether a request is served now. All protocols use the same layers: see `stack`.
//!
//! The model has three parts. SECURITY.md says what they promise.
//!
//! - `methods`: one row for each request, with the access that it needs and its kind.
//! - `quota`: one for each identity. Operators, replicas and clients without TLS have none.
//! - `memory_overload`: reads the memory of the process, and refuses new callers near its limit.
//!
//! A new limit is a row in `methods` or a number in `limits`.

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
mod throttle_identity;
mod unknown_fields;
pub(crate) mod unsent;
