//! Maps the user groups forwarded by an authenticating proxy to roles.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{MappingError, PLACEHOLDER, Role, RoleMapping};

/// A `ROLE=group:NAME` mapping. The group `*` matches every user.
#[derive(Clone, Debug)]
pub(super) struct GroupMapping {
    group: String,
    grant: Grant,
}

#[derive(Clone, Debug)]
enum Grant {
    Reader,
    Deployer(Vec<Arc<str>>),
    Operator,
}

impl GroupMapping {
    /// Parses a group mapping, or returns `None` if `text` is some other kind of mapping.
    pub(super) fn parse(text: &str) -> Option<Result<Self, MappingError>> {
        let (role, group) = text.split_once("=group:")?;
        let invalid = || MappingError::Group(text.to_owned());
        if group.is_empty() || text.contains(PLACEHOLDER) {
            return Some(Err(invalid()));
        }

        let grant = match role {
            "reader" => Grant::Reader,
            "operator" => Grant::Operator,
            _ => match Role::parse(role) {
                Ok(Role::Deployer(services)) => Grant::Deployer(services),
                _ => return Some(Err(invalid())),
            },
        };
        Some(Ok(Self {
            group: group.to_owned(),
            grant,
        }))
    }
}

impl RoleMapping {
    /// Returns a role with the combined permissions of a user's groups, or `None` if no mapping
    /// matches those groups.
    pub fn user_role(&self, user: &str, groups: &[&str]) -> Option<Role> {
        let mut role = None;
        let mut services = BTreeSet::new();
        let applies = |mapping: &&GroupMapping| {
            mapping.group == "*" || groups.contains(&mapping.group.as_str())
        };

        for mapping in self.groups.iter().filter(applies) {
            match &mapping.grant {
                Grant::Operator => return Some(Role::Operator(user.into())),
                Grant::Deployer(granted_services) => {
                    services.extend(granted_services.iter().cloned())
                }
                Grant::Reader => role = Some(Role::Reader(Some(user.into()))),
            }
        }

        if services.is_empty() {
            return role;
        }
        Some(Role::Deployer(services.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapping(texts: &str) -> Result<RoleMapping, MappingError> {
        let texts = Vec::from_iter(texts.split(' ').map(String::from));
        RoleMapping::new(&"spiffe://trimtab/replica/1".into(), &texts)
    }

    #[test]
    fn user_gets_combined_permissions_of_all_groups() {
        let texts = "reader=group:all deployer/a=group:x:y deployer/b=group:b operator=group:sre";
        let mapping = mapping(texts).unwrap();
        let role = |groups| Some(mapping.user_role("ann", groups)?.to_string());
        assert_eq!(role(&["*", "", "SRE"]), None);
        assert_eq!(role(&["all"]).unwrap(), "reader/ann");
        assert_eq!(role(&["b", "all", "x:y"]).unwrap(), "deployer/a/b");
        assert_eq!(role(&["b", "sre"]).unwrap(), "operator/ann");
        assert_eq!(mapping.role(&"group:sre".into()), None);
    }

    #[test]
    fn group_mappings_reject_unsupported_roles() {
        for role in [
            "replica",
            "service/a",
            "source/a",
            "backup/a",
            "proxy/a",
            "deployer/{name}",
        ] {
            assert!(mapping(&format!("{role}=group:a")).is_err(), "{role}");
        }
    }
}
