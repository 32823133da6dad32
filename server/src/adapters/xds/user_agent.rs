//! Detects an xDS client's capabilities from its user agent.
//!
//! Clients reject clusters that use an unknown load balancer, so features are only enabled for
//! versions known to support them. The gRPC versions come from gRPC's xDS feature table and release
//! notes.

use trimtab_proto::v1::CallerProfile;

/// Maximum percentage of a group's instances that an xDS client may eject. With a higher limit, the
/// client could eject every instance in a small group.
pub const EJECTED_PERCENT_MAX: u32 = 50;

/// An xDS client's implementation and version.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct UserAgent {
    pub family: Family,
    /// The major and minor version, or 0.0 if unknown.
    version: (u32, u32),
}

/// An xDS client implementation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Family {
    Envoy,
    /// gRPC for C++, Python, Ruby and PHP. The C core is versioned separately: gRPC 1.51 ships core
    /// version 29.
    GrpcCore,
    GrpcGo,
    GrpcJava,
    GrpcNode,
    /// Any other xDS client.
    #[default]
    Other,
}

/// An xDS feature that not all clients support.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Feature {
    LeastRequest,
    RingHash,
    /// Never enabled for grpc-java. Its implementation throws a `NullPointerException` if a request
    /// picks an endpoint that is being removed, and the request hangs forever.
    OutlierDetection,
}

impl UserAgent {
    /// Parses a user agent string, such as `envoy 1.40.0`.
    pub fn from_kind(kind: &str) -> UserAgent {
        let (family, version) = match kind {
            _ if kind.starts_with("envoy") => (Family::Envoy, kind.strip_prefix("envoy ")),
            _ if kind.starts_with("gRPC C-core") => {
                (Family::GrpcCore, kind.rsplit("C-core ").next())
            }
            _ if kind.starts_with("gRPC Go") => (Family::GrpcGo, kind.rsplit(' ').next()),
            _ if kind.starts_with("gRPC Java") => (Family::GrpcJava, kind.rsplit(' ').next()),
            _ if kind.starts_with("gRPC Node") => (Family::GrpcNode, kind.rsplit(' ').next()),
            _ => (Family::Other, None),
        };

        let version = version.and_then(|version| {
            let mut numbers = version.split('.');
            Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
        });

        UserAgent {
            family,
            version: version.unwrap_or_default(),
        }
    }

    pub fn is_envoy(self) -> bool {
        self.family == Family::Envoy
    }

    /// Returns whether new clusters must be announced to this client before they receive traffic.
    ///
    /// grpc-go before 1.86 applies a route before its balancer knows about the clusters, which
    /// fails requests. grpc-java has the same problem in 1.68, but not in 1.86.
    pub fn needs_announcement(self) -> bool {
        matches!(self.family, Family::GrpcGo | Family::GrpcJava) && self.version < (1, 86)
    }

    /// Describes this client's capabilities in protocol-independent terms.
    pub fn profile(self) -> CallerProfile {
        let can_eject = self.supports(Feature::OutlierDetection);
        CallerProfile {
            lacks_least_loaded: !self.supports(Feature::LeastRequest),
            lacks_hashing: !self.supports(Feature::RingHash),
            lacks_subsets: true,
            lacks_ejection: !can_eject,
            ejected_percent_max: if can_eject { EJECTED_PERCENT_MAX } else { 0 },
            ..CallerProfile::default()
        }
    }

    pub fn supports(self, feature: Feature) -> bool {
        let since = match (self.family, feature) {
            (Family::Envoy, _) => (0, 0),
            (Family::GrpcCore, Feature::RingHash) => (19, 0),
            (Family::GrpcCore, Feature::OutlierDetection) => (29, 0),
            (Family::GrpcGo, Feature::LeastRequest) => (1, 73),
            (Family::GrpcGo | Family::GrpcJava, Feature::RingHash) => (1, 41),
            (Family::GrpcGo, Feature::OutlierDetection) => (1, 50),
            (Family::GrpcNode, Feature::RingHash) => (1, 10),
            (Family::GrpcNode, Feature::OutlierDetection) => (1, 7),
            _ => return false,
        };

        self.version >= since
    }
}

#[cfg(test)]
mod tests {
    use super::Feature::{LeastRequest, OutlierDetection, RingHash};
    use super::*;

    #[test]
    fn features_depend_on_implementation_and_version() {
        let all = [RingHash, OutlierDetection, LeastRequest];
        for (kind, count) in [
            ("envoy 1.40.0", 3),
            ("envoy 1.5.0", 3),
            ("envoy", 3),
            ("gRPC Go 1.73.0-dev", 3),
            ("gRPC Go 1.61.0", 2),
            ("gRPC Go 1.44.0", 1),
            ("gRPC C-core linux Python C-core 59.0.0 Python 1.86.1", 2),
            ("gRPC C-core linux Python C-core 27.0.0 Python 1.49.1", 1),
            ("gRPC C-core linux C-core 15.0.0", 0),
            ("gRPC Node Pure JS 1.14.1", 2),
            ("gRPC Java 1.86.0", 1),
            ("gRPC Java", 0),
            ("xDS client", 0),
        ] {
            let user_agent = UserAgent::from_kind(kind);
            let features = all
                .into_iter()
                .filter(|feature| user_agent.supports(*feature));
            assert_eq!(features.collect::<Vec<_>>(), all[..count], "{kind}");
        }
    }
}
