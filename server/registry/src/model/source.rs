//! Sources: external systems, such as Kubernetes clusters, that supply complete instance lists.
//!
//! Instances from a source are called *synced*. They have no leases, and remain until the source or
//! an operator removes them. They're also left out of the address index, because the source already
//! tracks address reuse.

use std::fmt;

use crate::model::name::{InstanceId, LINK_PREFIX, NAME_BYTES_MAX, check_name};
use crate::model::text::{Identity, check_line, checked_text};

/// Maximum length of a workload name, in bytes. Fits a Kubernetes kind and object name.
pub const WORKLOAD_BYTES_MAX: usize = 320;

checked_text!(
    /// The name of a source.
    SourceName,
    "source",
    check_label
);
checked_text!(
    /// A subdivision of a source, typically owned by one team.
    Namespace,
    "namespace",
    check_label
);
checked_text!(
    /// The workload that runs an instance, such as `deployment/catalog-v42`. May be empty.
    Workload,
    "workload",
    |value| check_line(
        value,
        WORKLOAD_BYTES_MAX,
        "must be at most 320 bytes, without control characters"
    )
);

impl SourceName {
    /// Returns whether the source is a link, which imports instances from another region.
    pub fn is_link(&self) -> bool {
        self.as_str().starts_with(LINK_PREFIX)
    }
}

impl Workload {
    /// Returns whether the workload is an Argo Rollout, which decides which release gets traffic.
    pub fn is_argo_rollout(&self) -> bool {
        self.as_str().starts_with("rollout/")
    }
}

fn check_label(value: &str) -> Result<(), &'static str> {
    let rule = "must be 1 to 63 characters from [a-z0-9._-], starting and ending with a letter or \
                digit";
    if value.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(rule);
    }
    check_name(value, NAME_BYTES_MAX, rule)
}

/// A namespace qualified by its source, displayed as `SOURCE/NAMESPACE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceNamespace {
    /// The source name.
    pub source: SourceName,
    /// The namespace within the source.
    pub namespace: Namespace,
}

impl SourceNamespace {
    /// Parses `SOURCE/NAMESPACE`, returning `None` if either part is missing or invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let (source, namespace) = text.split_once('/')?;
        Some(Self {
            source: SourceName::parse(source).ok()?,
            namespace: Namespace::parse(namespace).ok()?,
        })
    }
}

impl fmt::Display for SourceNamespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.source, self.namespace)
    }
}

/// Where a synced instance comes from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The instance's source and namespace.
    pub from: SourceNamespace,
    /// The workload that runs the instance.
    pub workload: Workload,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.workload.as_str() {
            "" => write!(f, "the instances in {}", self.from),
            workload => write!(f, "{workload} in {}", self.from),
        }
    }
}

/// Two claims to a service's name, only one of which is backed by a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameConflict {
    /// The Pods that claimed the name by being first.
    pub origin: Origin,
    /// An instance that has since registered itself.
    pub instance: InstanceId,
    /// The identity that `instance` authenticated with.
    pub identity: Identity,
}

/// The sorted list of namespaces that may provide a service's instances.
///
/// The list is kept even when empty. Otherwise, the service would look new and any namespace could
/// claim it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllowedNamespaces {
    pub(crate) namespaces: Vec<SourceNamespace>,
    /// Whether an operator has edited the list, after which sources can no longer add to it.
    pub(crate) is_confirmed: bool,
}
