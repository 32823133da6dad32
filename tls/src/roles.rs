//! Maps certificate identities to the roles that determine their permissions.

mod groups;

use std::fmt;
use std::sync::Arc;

use self::groups::GroupMapping;
use crate::certificate::Identity;

/// The trust domain of the identities that `trimtab cert` issues.
pub const TRUST_DOMAIN: &str = "trimtab";

/// The placeholder in a role mapping, which captures one whole segment.
const PLACEHOLDER: &str = "{name}";

/// A client's role, which determines its permissions.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Role {
    /// The replica with this ID, or `None` if all replicas share one identity.
    Replica(Option<u64>),
    /// A process belonging to this service, whether it serves requests or only sends them.
    Service(Arc<str>),
    /// A registry administrator.
    Operator(Arc<str>),
    /// A deploy script or team that may change the listed services. The list is never empty.
    ///
    /// In the identity, services are separated by slashes because SPIFFE IDs can't contain commas.
    Deployer(Vec<Arc<str>>),
    /// A named backup job, which may only save snapshots.
    Backup(Arc<str>),
    /// The sync controller that manages this source's instances.
    Source(Arc<str>),
    /// An authenticating proxy. The proxy has no permissions of its own. Each request is authorized
    /// with the role of the user who sent it.
    Proxy(Arc<str>),
    /// A read-only client. Naming readers lets them be revoked individually.
    Reader(Option<Arc<str>>),
}

/// Resolves identities to roles. Configured mappings take precedence over the built-in scheme.
#[derive(Clone, Debug, Default)]
pub struct RoleMapping {
    mappings: Vec<Mapping>,
    groups: Vec<GroupMapping>,
    /// This process's trust domain.
    trust_domain: Option<Arc<str>>,
    /// Whether paths such as `operator/NAME` in this trust domain imply a role. Disabled when our
    /// own identity uses a custom scheme, where such paths could mean something else.
    has_builtin_roles: bool,
}

#[derive(Clone, Debug)]
struct Mapping {
    /// A validated role, which may contain the `{name}` placeholder.
    role: String,
    pattern: String,
}

/// An invalid identity, role or role mapping. Each variant holds the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    #[error(
        "invalid identity {0:?}; expected a URI (spiffe://corp/ns/shop/sa/cart), a DNS name \
         (dns:cart.corp) or a `trimtab cert` role (service/cart)"
    )]
    Identity(String),
    #[error(
        "invalid role {0:?}; expected a role such as service/catalog, deployer/cart/catalog, \
         operator/ann, reader/dashboard, backup/cron, proxy/nginx, source/kubernetes or replica/1"
    )]
    Role(String),
    #[error(
        "invalid role mapping {0:?}: expected ROLE=PATTERN, such as \
         service/{{name}}=spiffe://corp/ns/*/sa/{{name}}"
    )]
    Syntax(String),
    #[error("invalid role mapping {0:?}: the pattern must start with spiffe://, dns: or group:")]
    Scheme(String),
    #[error("invalid role mapping {0:?}: {{name}} and * must each be a whole segment")]
    PartialSegment(String),
    #[error(
        "invalid role mapping {0:?}: if {{name}} is used, it must appear in the role and exactly \
         once in the pattern"
    )]
    UnmatchedPlaceholder(String),
    #[error(
        "invalid role mapping {0:?}: expected ROLE=group:NAME, where ROLE is reader, \
         deployer/SERVICE or operator"
    )]
    Group(String),
}

impl RoleMapping {
    /// Parses `ROLE=PATTERN` mappings, such as `service/{name}=spiffe://corp/ns/*/sa/{name}`.
    ///
    /// `own_identity` is this process's identity, which determines the trust domain.
    ///
    /// # Errors
    ///
    /// Fails if a mapping is malformed.
    pub fn new(own_identity: &Identity, mappings: &[String]) -> Result<RoleMapping, MappingError> {
        let groups = mappings
            .iter()
            .filter_map(|mapping| GroupMapping::parse(mapping));
        let mappings = mappings
            .iter()
            .filter(|mapping| GroupMapping::parse(mapping).is_none())
            .map(|mapping| Mapping::parse(mapping));
        Ok(RoleMapping {
            groups: groups.collect::<Result<_, _>>()?,
            mappings: mappings.collect::<Result<_, _>>()?,
            trust_domain: own_identity.trust_domain().map(Into::into),
            has_builtin_roles: builtin_role(own_identity).is_some(),
        })
    }

    /// Returns the role encoded in an identity issued by `trimtab cert`.
    pub fn builtin(identity: &Identity) -> Option<Role> {
        builtin_role(identity)
    }

    /// Returns an identity's role.
    ///
    /// Unrecognized identities are readers if they're in our trust domain, and have no role
    /// otherwise.
    pub fn role(&self, identity: &Identity) -> Option<Role> {
        for mapping in &self.mappings {
            if let Some(role) = identity.names().find_map(|name| mapping.role_for(&name)) {
                return Some(role);
            }
        }

        let is_own_domain =
            self.trust_domain.is_some() && identity.trust_domain() == self.trust_domain.as_deref();
        if !is_own_domain {
            return None;
        }

        if self.has_builtin_roles
            && let Some(role) = builtin_role(identity)
        {
            return Some(role);
        }
        Some(Role::Reader(None))
    }
}

/// Parses a full identity, or a `trimtab cert` role such as `service/cart` as shorthand for one.
pub fn parse_identity(text: &str) -> Result<Identity, MappingError> {
    if text.contains("://") || text.starts_with("dns:") {
        return Ok(text.into());
    }
    let role = Role::parse(text).map_err(|_| MappingError::Identity(text.to_owned()))?;
    Ok(format!("spiffe://{TRUST_DOMAIN}/{role}").as_str().into())
}

/// Parses a SPIFFE ID's path as a role, as in `spiffe://DOMAIN/replica/1`.
fn builtin_role(identity: &Identity) -> Option<Role> {
    let (_, path) = identity
        .as_str()
        .strip_prefix("spiffe://")?
        .split_once('/')?;
    Role::parse(path).ok()
}

impl Role {
    /// Parses a role.
    ///
    /// Accepts `replica/ID`, `replica`, `service/NAME`, `operator/NAME`, `source/NAME`,
    /// `deployer/SERVICE[/SERVICE...]`, `backup/NAME`, `proxy/NAME`, `reader/NAME` and `reader`.
    pub fn parse(text: &str) -> Result<Role, MappingError> {
        let invalid = || MappingError::Role(text.to_owned());
        let is_name =
            |name: &str| name == PLACEHOLDER || (!name.is_empty() && name.chars().all(is_allowed));

        match text.split_once('/') {
            None if text == "replica" => Ok(Role::Replica(None)),
            None if text == "reader" => Ok(Role::Reader(None)),
            Some(("deployer", services)) if services.split('/').all(is_name) => Ok(Role::Deployer(
                services.split('/').map(Into::into).collect(),
            )),
            Some((_, name)) if !is_name(name) => Err(invalid()),
            Some(("replica", id)) => {
                // Require the canonical form, so that `replica/01` can't bypass the revocation of
                // `replica/1`.
                match id.parse::<u64>() {
                    Ok(number) if number > 0 && number.to_string() == id => {
                        Ok(Role::Replica(Some(number)))
                    }
                    _ => Err(invalid()),
                }
            }
            Some(("service", name)) => Ok(Role::Service(name.into())),
            Some(("operator", name)) => Ok(Role::Operator(name.into())),
            Some(("source", name)) => Ok(Role::Source(name.into())),
            Some(("proxy", name)) => Ok(Role::Proxy(name.into())),
            Some(("backup", name)) => Ok(Role::Backup(name.into())),
            Some(("reader", name)) => Ok(Role::Reader(Some(name.into()))),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Replica(Some(id)) => write!(f, "replica/{id}"),
            Role::Replica(None) => f.write_str("replica"),
            Role::Service(name) => write!(f, "service/{name}"),
            Role::Operator(name) => write!(f, "operator/{name}"),
            Role::Deployer(services) => write!(f, "deployer/{}", services.join("/")),
            Role::Proxy(name) => write!(f, "proxy/{name}"),
            Role::Backup(name) => write!(f, "backup/{name}"),
            Role::Source(name) => write!(f, "source/{name}"),
            Role::Reader(Some(name)) => write!(f, "reader/{name}"),
            Role::Reader(None) => f.write_str("reader"),
        }
    }
}

impl Mapping {
    fn parse(text: &str) -> Result<Mapping, MappingError> {
        let Some((role, pattern)) = text.split_once('=') else {
            return Err(MappingError::Syntax(text.to_owned()));
        };
        Role::parse(role)?;
        if !pattern.starts_with("spiffe://") && !pattern.starts_with("dns:") {
            return Err(MappingError::Scheme(text.to_owned()));
        }

        let placeholders = segments(pattern)
            .filter(|segment| *segment == PLACEHOLDER)
            .count();
        let placeholders_are_whole =
            segments(pattern).all(|segment| segment == PLACEHOLDER || !segment.contains('{'));
        let stars_are_whole =
            segments(pattern).all(|segment| segment == "*" || !segment.contains('*'));
        if !placeholders_are_whole || !stars_are_whole {
            return Err(MappingError::PartialSegment(text.to_owned()));
        }

        let expected_placeholders = usize::from(role.contains(PLACEHOLDER));
        if placeholders != expected_placeholders {
            return Err(MappingError::UnmatchedPlaceholder(text.to_owned()));
        }

        let pattern = if pattern.starts_with("dns:") {
            pattern.to_ascii_lowercase()
        } else {
            pattern.to_owned()
        };
        Ok(Mapping {
            role: role.to_owned(),
            pattern,
        })
    }

    /// Returns the role for `name`, or `None` if the pattern doesn't match.
    fn role_for(&self, name: &str) -> Option<Role> {
        let mut placeholder_value = "";
        let mut name_segments = segments(name);
        for expected in segments(&self.pattern) {
            let segment = name_segments.next()?;
            // Only let `*` and `{name}` match plain names, so that a wildcard certificate for
            // `*.people.corp` doesn't get a user's role.
            let is_name = !segment.is_empty() && segment.chars().all(is_allowed);
            match expected {
                "*" | PLACEHOLDER if !is_name => return None,
                "*" => {}
                PLACEHOLDER => placeholder_value = segment,
                literal if literal == segment => {}
                _ => return None,
            }
        }

        // The name must not have more segments than the pattern.
        if name_segments.next().is_some() {
            return None;
        }
        Role::parse(&self.role.replace(PLACEHOLDER, placeholder_value)).ok()
    }
}

/// Returns whether a character is allowed in a role name.
fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-@".contains(character)
}

/// Splits a URI at slashes, or a DNS name at dots.
fn segments(name: &str) -> impl Iterator<Item = &str> {
    let separators: &[char] = if name.starts_with("dns:") {
        &[':', '.']
    } else {
        &['/']
    };
    name.split(separators)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(own_identity: &str, mappings: &[&str], identity: &str) -> Option<String> {
        let mappings: Vec<String> = mappings
            .iter()
            .map(|mapping| (*mapping).to_owned())
            .collect();
        let mapping = RoleMapping::new(&own_identity.into(), &mappings).expect("valid mappings");
        mapping.role(&identity.into()).map(|role| role.to_string())
    }

    #[test]
    fn builtin_roles_only_apply_in_own_trust_domain() {
        let own_identity = "spiffe://trimtab/replica/1";
        for (identity, expected) in [
            ("spiffe://trimtab/replica/2", Some("replica/2")),
            ("spiffe://trimtab/service/catalog", Some("service/catalog")),
            ("spiffe://trimtab/operator/ann", Some("operator/ann")),
            ("spiffe://trimtab/deployer/b/a", Some("deployer/b/a")),
            ("spiffe://trimtab/deployer/a/", Some("reader")),
            ("spiffe://trimtab/deployer", Some("reader")),
            ("spiffe://trimtab/backup/cron", Some("backup/cron")),
            ("spiffe://trimtab/service/a/b", Some("reader")),
            ("spiffe://trimtab/replica/0", Some("reader")),
            ("spiffe://trimtab/replica/01", Some("reader")),
            ("spiffe://trimtab/operator/ann?x=1", Some("reader")),
            ("spiffe://trimtab/operator/{name}", Some("operator/{name}")),
            ("spiffe://other/operator/ann", None),
            ("dns:trimtab", None),
        ] {
            assert_eq!(
                role(own_identity, &[], identity).as_deref(),
                expected,
                "{identity}"
            );
        }
        // Built-in roles don't apply under a custom naming scheme.
        let own_identity = "spiffe://corp/ns/infra/sa/trimtab";
        assert_eq!(
            role(own_identity, &[], "spiffe://corp/operator/x").as_deref(),
            Some("reader")
        );
    }

    #[test]
    fn mappings_assign_roles_to_custom_identities() {
        let own_identity = "spiffe://corp/ns/infra/sa/trimtab";
        let mappings = [
            "replica=spiffe://corp/ns/infra/sa/trimtab",
            "operator/ann=spiffe://corp/people/ann",
            "service/{name}=spiffe://corp/ns/*/sa/{name}",
            "service/{name}=dns:{name}.Shop.corp",
            "replica/1=dns:registry-1.corp",
            "deployer/{name}/edge=spiffe://corp/ci/{name}",
        ];
        for (identity, expected) in [
            ("spiffe://corp/ns/infra/sa/trimtab", Some("replica")),
            ("spiffe://corp/ns/shop/sa/cart", Some("service/cart")),
            ("spiffe://corp/ns/shop/sa/cart/x", Some("reader")),
            ("spiffe://corp/ns/shop/sa/", Some("reader")),
            ("spiffe://evil/ns/shop/sa/cart", None),
            ("spiffe://corp/ci/cart", Some("deployer/cart/edge")),
            ("spiffe://corp/ci/cart/pay", Some("reader")),
            ("spiffe://corp/people/ann", Some("operator/ann")),
            ("dns:cart.shop.corp", Some("service/cart")),
            ("dns:cart-7.shop.corp", Some("service/cart-7")),
            ("dns:web.corp,registry-1.corp", Some("replica/1")),
            ("dns:a.b.shop.corp", None),
            ("dns:*.shop.corp", None),
            ("spiffe://corp/ns/*/sa/cart", Some("reader")),
        ] {
            assert_eq!(
                role(own_identity, &mappings, identity).as_deref(),
                expected,
                "{identity}"
            );
        }
    }

    #[test]
    fn rejects_invalid_mappings() {
        for invalid in [
            "service/{name}=dns:{name}-*.corp",
            "service/{name}=spiffe://corp/x",
            "service/cart=spiffe://corp/{name}",
            "admin=spiffe://corp/x",
            "operator/ann=corp/x",
            "operator/ann",
            "operator/=spiffe://corp/x",
        ] {
            let rejected = RoleMapping::new(&"dns:a".into(), &[invalid.to_owned()]);
            assert!(rejected.is_err(), "{invalid}");
        }
    }
}
