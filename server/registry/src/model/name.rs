//! Validated names and ids.

use crate::model::printable::is_printable;
use crate::model::text::checked_text;
use crate::model::validation_error::Invalid;

pub use crate::model::address::{ADDRESS_BYTES_MAX, Address};

/// The longest service or group name, in bytes: the maximum length of a DNS
/// label.
pub const NAME_BYTES_MAX: usize = 63;
/// The longest TLS identity, in bytes.
pub const TLS_IDENTITY_BYTES_MAX: usize = 512;
/// The longest zone, and the longest instance id that is not an address, in bytes: the maximum
/// length of a host name or of the name of a pod.
pub const ID_BYTES_MAX: usize = 253;

checked_text!(
    /// The name of a service, as callers use it. It is in lower case, also in the form
    /// `GROUP.SERVICE`.
    ServiceName,
    "service",
    |value: &str| {
        let rule = "must be 1 to 63 of [a-z0-9._-], starting and ending with a letter or digit";
        if value.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(rule);
        }
        check_name(value, NAME_BYTES_MAX, rule)
    }
);
checked_text!(
    /// The name of a group, which stands for one release of a service.
    GroupName,
    "group",
    |value| check_name(
        value,
        NAME_BYTES_MAX,
        "must be 1 to 63 of [A-Za-z0-9._-], starting and ending with a letter or digit"
    )
);
checked_text!(
    /// The id of an instance, unique within its service.
    InstanceId,
    "instance_id",
    |value: &str| {
        // The default id is the registered address, which has a colon.
        let rule = "must be host:port, or 1 to 253 of [A-Za-z0-9._-], starting and ending with a \
                    letter or digit";
        if value.contains(':') {
            crate::model::address::check(value).map_err(|_| rule)
        } else {
            check_name(value, ID_BYTES_MAX, rule)
        }
    }
);
checked_text!(
    /// A failure domain; may be empty.
    Zone,
    "zone",
    |value: &str| if value.is_empty() {
        Ok(())
    } else {
        check_name(
            value,
            ID_BYTES_MAX,
            "must be empty or 1 to 253 of [A-Za-z0-9._-], starting and ending with a letter or digit",
        )
    }
);

checked_text!(
    /// The identity that the certificate of an instance must prove.
    TlsIdentity,
    "TLS identity",
    |value: &str| {
        let length = 1..=TLS_IDENTITY_BYTES_MAX;
        if length.contains(&value.len()) && value.chars().all(is_printable) {
            Ok(())
        } else {
            Err("must be 1 to 512 bytes, without control characters")
        }
    }
);

impl ServiceName {
    /// Reads the name that a caller asks for. Case is ignored, as in a host name.
    ///
    /// # Errors
    /// The name is not valid in lower case either.
    pub fn parse_ignoring_case(name: &str) -> Result<ServiceName, Invalid> {
        ServiceName::parse(&name.to_ascii_lowercase())
    }

    /// Splits a name of the form `GROUP.SERVICE`. Only the name of the group may have dots. It is
    /// in lower case: see [`GroupName::eq_ignore_case`].
    pub fn split_group(&self) -> Option<(GroupName, ServiceName)> {
        let (group, service) = self.as_str().rsplit_once('.')?;
        let service = ServiceName::parse(service).ok()?;
        Some((GroupName::parse(group).ok()?, service))
    }

    /// The name by which callers reach one group of this service, regardless of
    /// its weight. `None` if the name is too long.
    pub fn for_group(&self, group: &GroupName) -> Option<ServiceName> {
        ServiceName::parse_ignoring_case(&format!("{group}.{self}")).ok()
    }
}

impl GroupName {
    /// Whether two groups are the same in a name of the form `GROUP.SERVICE`.
    pub fn eq_ignore_case(&self, other: &GroupName) -> bool {
        self.as_str().eq_ignore_ascii_case(other.as_str())
    }
}

/// Begins the name of a link, which is also the name of its source and of its groups.
pub const LINK_PREFIX: &str = "link.";

impl GroupName {
    /// Whether the group has the instances of another region. Only a link can have such a group.
    pub fn is_remote(&self) -> bool {
        self.as_str().starts_with(LINK_PREFIX)
    }
}

impl Default for Zone {
    fn default() -> Self {
        Self("".into())
    }
}

pub(crate) fn check_name(
    value: &str,
    bytes_max: usize,
    rule: &'static str,
) -> Result<(), &'static str> {
    let alphanumeric = |byte: u8| byte.is_ascii_alphanumeric();
    let bytes = value.as_bytes();
    let is_valid_end = |end: Option<&u8>| end.is_some_and(|&byte| alphanumeric(byte));
    let valid = bytes.len() <= bytes_max
        && is_valid_end(bytes.first())
        && is_valid_end(bytes.last())
        && bytes
            .iter()
            .all(|&byte| alphanumeric(byte) || b"._-".contains(&byte));
    if valid { Ok(()) } else { Err(rule) }
}

/// The service that a caller is part of, and its group if it is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CallerService {
    /// The caller's own service.
    pub service: ServiceName,
    /// The caller's own release.
    pub group: Option<GroupName>,
}

/// Writes `SERVICE` or `SERVICE/GROUP`.
impl std::fmt::Display for CallerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.group {
            Some(group) => write!(f, "{}/{group}", self.service),
            None => write!(f, "{}", self.service),
        }
    }
}

/// Parses `SERVICE` or `SERVICE/GROUP`.
impl std::str::FromStr for CallerService {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let mut parts = text.splitn(2, '/');
        Ok(Self {
            service: parts.next().unwrap_or_default().parse()?,
            group: parts.next().map(str::parse).transpose()?,
        })
    }
}
