//! The life of an instance: it listens, serves, registers, drains and stops.

mod address;
mod builder;
mod lifecycle;
mod readiness;

pub use self::builder::InstanceBuilder;
pub use self::lifecycle::{Instance, Shutdown};
pub use self::readiness::ReadinessHandle;
