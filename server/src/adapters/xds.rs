//! An xDS control plane for proxyless gRPC clients and Envoy.
//!
//! xDS clients are served from the same views as every other caller:
//!
//! 1. `server` accepts a stream and starts a `session`, which subscribes to service views.
//! 2. `snapshot` converts each view into routing and endpoints, and `snapshot_cache` shares the
//!    result among similar clients.
//! 3. `stream` sends `resources` in an order that avoids failed requests, and translates xDS ACKs
//!    into revision acks.
//!
//! Traffic statistics flow back through `load_reports` (LRS) and `request_stats` (Envoy's OTLP
//! exports).
//!
//! In this module, *cluster* means an xDS cluster: the instances of one group that share a
//! transport. An *edge* is an Envoy that routes to services through a shared listener.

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
