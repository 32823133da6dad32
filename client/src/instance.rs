//! The instance lifecycle: listen, serve, register, drain and stop.
//!
//! `InstanceBuilder` binds the listener and prepares a registration, and `Instance::serve` runs the
//! server while registering in the background. Shutdown is ordered to avoid failed requests:
//! callers ack the drain before the server stops, and the instance only deregisters once its
//! connections have closed.

mod address;
mod builder;
mod lifecycle;
mod readiness;

pub use self::builder::InstanceBuilder;
pub use self::lifecycle::{Instance, Shutdown};
pub use self::readiness::ReadinessHandle;
