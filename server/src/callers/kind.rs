//! Describes caller behavior, so that other components never need to know which adapter a caller
//! uses.

use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::CallerProfile;

use crate::callers::counts::Origin;

/// Properties shared by callers that run the same client software.
#[derive(Clone, Debug)]
pub struct CallerKind {
    /// The client's name and version for display, such as `envoy 1.40.0`. Empty for the client
    /// crate.
    pub name: String,
    /// The `protocol` label value in metrics.
    pub protocol: &'static str,
    /// The caller's capabilities and timing, or `None` for the client crate.
    pub profile: Option<CallerProfile>,
    /// How the caller reconnects after losing its replica.
    pub origin: Origin,
}

impl CallerKind {
    /// Returns the kind for callers that use the client crate.
    pub fn client() -> CallerKind {
        CallerKind {
            name: String::new(),
            protocol: "trimtab",
            profile: None,
            origin: Origin::Immediately,
        }
    }

    /// Returns the kind for a link, as seen by the registry that it imports from.
    pub fn link() -> CallerKind {
        let profile = CallerProfile {
            is_link: true,
            ..CallerProfile::default()
        };
        CallerKind {
            name: "link".to_owned(),
            profile: Some(profile),
            ..CallerKind::client()
        }
    }
}

/// Returns the profile of the caller that sent `ack`.
pub fn profile(ack: &CallerAck) -> CallerProfile {
    ack.profile.unwrap_or_default()
}

/// Returns how long a polling or caching caller may take to pick up a change, or zero for other
/// callers.
pub fn confirms_within(profile: CallerProfile) -> Duration {
    Duration::from_secs(profile.confirms_within_seconds.into())
}
