//! The state that the parts of one replica share.

pub mod context;
pub mod errors;
pub mod eureka_bridge;
pub mod event_dispatch;
mod load_poll;
pub mod pressure_level;
pub mod server_state;
pub mod size_quota;
pub mod sources;
pub mod timeline;
