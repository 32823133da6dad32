//! An authoritative DNS server that publishes each service as a name in the `trimtab.` zone.
//!
//! `server` receives queries over UDP and TCP, `query` parses the name, and `response` builds the
//! reply from the service's `records`. Resolvers can't send acks, so `cached_responses` treats a
//! revision as acknowledged once all older responses have expired.
//!
//! See `docs/guides/dns.md` for the supported records and their limitations.

pub mod cached_responses;
pub mod query;
pub mod records;
pub mod response;
pub mod server;
pub mod srv;
mod tcp;
mod udp;
