//! Constants shared by the registry and `trimtab link`.

use std::time::Duration;

/// The prefix of every link's name.
pub const PREFIX: &str = "link.";

/// The single source namespace in which a link registers its instances.
pub const NAMESPACE: &str = "remote";

/// How long to wait for a link to acknowledge a change.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);
