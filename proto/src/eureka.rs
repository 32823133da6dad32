//! How instances and callers that use Eureka's API appear in the messages.

use std::time::Duration;

/// The metadata key with the original `instanceId`. Only instances of Eureka's API have it.
pub const ID_KEY: &str = "trimtab.eureka.id";

/// The kind of a caller that polls Eureka's API.
pub const CALLER_KIND: &str = "Eureka";

/// With Spring's defaults, a caller has confirmed a change after this time, or is forgotten.
pub const CONFIRMS_WITHIN: Duration = Duration::from_secs(100);
