//! Decides whether a request is served now: its access, its size, quotas and overload.

pub(crate) mod client_memory;
pub(crate) mod decoded_size;
pub mod gate;
pub(crate) mod identity_limits;
pub(crate) mod lease_limit;
pub(crate) mod overload;
pub(crate) mod read_queue;
pub(crate) mod registration_limit;
pub(crate) mod request_body;
pub(crate) mod unary_request;
