//! Serves xDS to gRPC's own clients and to Envoy, from the same views as all other callers.

mod codec;
pub mod edge_config;
mod error;
mod host_resolver;
mod load_reader;
mod load_reports;
pub mod names;
mod node_info;
mod report;
pub mod request_stats;
pub mod resources;
pub mod routing;
pub mod server;
mod service_state;
mod session;
mod slow_start;
pub mod snapshot;
mod snapshot_cache;
pub mod stream;
mod subscription;
mod upstream_tls;
pub mod user_agent;
mod zone_preference;
