//! Sources: systems that know all their instances, such as one Kubernetes cluster.
//!
//! A *synced* instance comes from a source. It has no lease, and stays until its source or an
//! operator removes it. Its source knows which process has an address, so it is not in the index of
//! addresses.

use std::fmt;

use crate::model::name::{LINK_PREFIX, NAME_BYTES_MAX, check_name};
use crate::model::text::{check_line, checked_text};

/// The longest workload, in bytes: a kind and the name of a Kubernetes object.
pub const WORKLOAD_BYTES_MAX: usize = 320;

checked_text!(
    /// The name of a source.
    SourceName,
    "source",
    check_label
);
checked_text!(
    /// The part of a source that one team controls.
    Namespace,
    "namespace",
    check_label
);
checked_text!(
    /// What runs an instance, such as `deployment/catalog-v42`; may be empty.
    Workload,
    "workload",
    |value| check_line(
        value,
        WORKLOAD_BYTES_MAX,
        "must be at most 320 bytes, without control characters"
    )
);

impl SourceName {
    /// Whether the source is a link, which imports the instances of another region.
    pub fn is_link(&self) -> bool {
        self.as_str().starts_with(LINK_PREFIX)
    }
}

fn check_label(value: &str) -> Result<(), &'static str> {
    let rule = "must be 1 to 63 of [a-z0-9._-], starting and ending with a letter or digit";
    if value.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(rule);
    }
    check_name(value, NAME_BYTES_MAX, rule)
}

/// One namespace of one source. Shown as `SOURCE/NAMESPACE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceNamespace {
    /// The source.
    pub source: SourceName,
    /// The namespace.
    pub namespace: Namespace,
}

impl SourceNamespace {
    /// Parses `SOURCE/NAMESPACE`. `None` if a part is missing or invalid.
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
    /// The source and the namespace of the instance.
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

/// The namespaces that may have instances of one service, sorted. It stays when the last one is
/// denied, so that the service is not new again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllowedNamespaces {
    pub(crate) namespaces: Vec<SourceNamespace>,
    /// Whether an operator has allowed or denied a namespace. Reports of sources then add no
    /// namespace.
    pub(crate) is_confirmed: bool,
}
