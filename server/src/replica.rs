//! The state that the parts of one replica share.

pub mod context;
pub mod errors;
pub mod event_dispatch;
pub mod memory_pressure;
pub mod quota;
pub mod server_state;
