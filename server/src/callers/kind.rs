//! What an adapter says about its callers. No other part asks which adapter a caller uses.

use std::time::Duration;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::CallerProfile;

use crate::callers::counts::Origin;

/// The properties that callers with the same program share.
#[derive(Clone, Debug)]
pub struct CallerKind {
    /// The program and its version, such as `envoy 1.40.0`. It is only shown, and is empty for the
    /// client crate.
    pub name: String,
    /// The value of the label `protocol` in metrics.
    pub protocol: &'static str,
    /// `None` for the client crate.
    pub profile: Option<CallerProfile>,
    /// How it returns after the loss of its replica.
    pub origin: Origin,
}

impl CallerKind {
    /// A caller with the client crate.
    pub fn client() -> CallerKind {
        CallerKind {
            name: String::new(),
            protocol: "trimtab",
            profile: None,
            origin: Origin::Immediately,
        }
    }

    /// A link, in the registry from which it imports.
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

/// The profile of the caller that has sent an ack.
pub fn profile(ack: &CallerAck) -> CallerProfile {
    ack.profile.unwrap_or_default()
}

/// The time within which a caller that polls or caches confirms a change. Zero for all others.
pub fn confirms_within(profile: CallerProfile) -> Duration {
    Duration::from_secs(profile.confirms_within_seconds.into())
}
