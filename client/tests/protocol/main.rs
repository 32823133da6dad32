//! Client tests against real instances on loopback, mostly with a fake registry.

#![allow(missing_docs, unreachable_pub)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod acks;
mod broken_instances;
mod cold_start;
mod draining;
mod dropped_client;
mod end_users;
mod error_messages;
mod fake_registry;
mod faulty_registry;
mod flow_control;
mod http_requests;
mod in_flight;
mod peer_addresses;
mod registration;
mod registry;
mod rejections;
mod reports;
mod requests;
mod serving;
mod slow_handshake;
mod static_addresses;
mod sticky;
mod stream_limits;
mod tls;
mod untrusted;
mod vanished_instances;
mod watch_protocol_properties;
mod watching;
