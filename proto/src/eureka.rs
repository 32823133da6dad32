//! Metadata for instances registered through the Eureka API.

/// Metadata key for the original Eureka `instanceId`. Only set on Eureka instances.
pub const ID_KEY: &str = "trimtab.eureka.id";
