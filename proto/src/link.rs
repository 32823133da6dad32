//! What the registry and `trimtab link` must agree on.

use std::time::Duration;

/// Begins the name of each link.
pub const PREFIX: &str = "link.";

/// A source has namespaces, and a link has only this one.
pub const NAMESPACE: &str = "remote";

/// A change in one region waits so long at most for a link to confirm it.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);
