//! How the instances that register by Eureka's API appear in the messages.

/// The metadata key with the original `instanceId`. Only instances of Eureka's API have it.
pub const ID_KEY: &str = "trimtab.eureka.id";
