//! The limits of a registry.

/// The maximum number of services.
pub const SERVICES_MAX: usize = 100_000;
/// The maximum number of groups of a service, including groups without
/// instances. A route cannot have more groups than this.
pub const GROUPS_MAX: usize = 100;
/// The maximum number of rules of a route. A caller tries all of them for each call.
pub const RULES_MAX: usize = 16;
/// The maximum number of instances of a service. A view with all of them and
/// their metadata must fit into a message of 64 MiB.
pub const INSTANCES_MAX: usize = 20_000;
/// The maximum size of the metadata of all instances of a service, in bytes. A caller needs about
/// six times this memory.
pub const SERVICE_METADATA_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of instances of a service at one address.
pub const INSTANCES_PER_ADDRESS_MAX: usize = 64;
/// The maximum number of route changes that are kept for a service. The same
/// limit applies to its other changes by operators, and to changes that belong to no service.
pub const HISTORY_MAX: usize = 100;
/// The maximum number of namespaces of sources that may have instances of one service.
pub const NAMESPACES_MAX: usize = 100;
/// The maximum number of revoked identities.
pub const REVOKED_MAX: usize = 1_000;
/// The approximate number of changes that are kept for all services together.
/// If there are more than 10,000 services, each service keeps fewer changes.
pub const HISTORY_TOTAL_MAX: usize = 1_000_000;
/// The maximum number of drained instances of a service, including those that are not registered.
pub const DRAINS_MAX: usize = 1_000;
/// The maximum number of answered operator requests that a service remembers.
/// If there are more than 10,000 services, each service remembers fewer.
pub const REQUESTS_MAX: usize = 100;
/// The maximum number of rollouts that are live or can still step back.
pub const ANALYZED_ROLLOUTS_MAX: usize = 1_000;
/// The maximum number of ended rollouts that are kept for a service.
pub const ENDED_ROLLOUTS_MAX: usize = 10;
/// The maximum number of ended rollouts that are kept for all services together.
pub const ENDED_ROLLOUTS_TOTAL_MAX: usize = 10_000;
