//! Serves DNS: each service is a name in the zone `trimtab.`.
//!
//! docs/guides/dns.md describes the records and the limits of DNS.

pub mod cached_responses;
pub mod query;
pub mod records;
pub mod response;
pub mod server;
pub mod srv;
mod tcp;
mod udp;
