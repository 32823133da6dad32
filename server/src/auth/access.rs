//! Permissions and the roles that grant them (pure).

use trimtab_tls::Role;

/// The permission that a request requires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// Check liveness and readiness. Probes don't present a certificate.
    Probe,
    /// Read the replica and cluster IDs, which every CLI command does first.
    Identify,
    /// Read services, instances, routes and cluster state.
    Read,
    /// Send load reports, which feed into warnings and guards.
    Report,
    /// Register instances of the client's own service and renew their leases.
    Register,
    /// Sync the instances of the client's own source.
    Sync,
    /// Change routes, rollouts or instances. The `operations` module further restricts a deployer
    /// to its own services.
    Deploy,
    /// Save a snapshot.
    Backup,
    /// Manage cluster-wide state: replicas, revocations, sources and the set of services.
    Operate,
    /// Act as a replica.
    Replicate,
}

/// The result of authenticating a client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Subject {
    /// A certificate that maps to a role.
    Role(Role),
    /// A certificate that doesn't map to any role.
    Unmapped,
    /// TLS without a client certificate, when anonymous reads are enabled.
    Anonymous,
    /// TLS without a client certificate, when anonymous reads are disabled. Only accepted on the
    /// HTTP port, for probes.
    Unauthenticated,
    /// A plaintext connection to a replica that's configured to allow them.
    Plaintext,
    /// A plaintext Eureka client, restricted to the services listed in `--eureka-plaintext`.
    EurekaPlaintext,
}

/// Returns the command that issues a certificate for `role`.
pub fn issue_command(role: &Role) -> String {
    let host = match role {
        Role::Replica(_) => " --host HOST",
        _ => "",
    };
    format!("trimtab cert issue {role}{host} --out DIR")
}

/// Returns whether `subject` has the given permission.
///
/// `is_expired` means that the certificate has expired but is still within its grace period. To
/// keep traffic flowing, such clients can still read and renew leases. Replicas keep all of their
/// permissions, since every lease depends on them.
pub fn allows(subject: &Subject, access: Access, is_expired: bool) -> bool {
    let is_read = matches!(access, Access::Identify | Access::Read | Access::Report);
    match subject {
        _ if access == Access::Probe => true,
        Subject::Plaintext | Subject::Role(Role::Replica(_)) => true,
        Subject::Role(Role::Operator(_) | Role::Source(_) | Role::Deployer(_)) if is_expired => {
            is_read
        }
        Subject::Role(Role::Operator(_)) => access != Access::Replicate,
        Subject::Role(Role::Service(_)) => is_read || access == Access::Register,
        Subject::Role(Role::Source(_)) => is_read || access == Access::Sync,
        Subject::Role(Role::Deployer(_)) => is_read || access == Access::Deploy,
        Subject::Role(Role::Backup(_)) if is_expired => access == Access::Identify,
        Subject::Role(Role::Backup(_)) => matches!(access, Access::Identify | Access::Backup),
        Subject::Role(Role::Reader(_)) => is_read,
        Subject::EurekaPlaintext => matches!(access, Access::Read | Access::Register),
        Subject::Anonymous => matches!(access, Access::Identify | Access::Read),
        Subject::Role(Role::Proxy(_)) | Subject::Unmapped | Subject::Unauthenticated => false,
    }
}

/// Returns whether `subject` has the given permission while its certificate is valid.
pub(crate) fn allows_before_expiry(subject: &Subject, access: Access) -> bool {
    let is_expired = false;
    allows(subject, access, is_expired)
}

impl Access {
    /// Returns the role to suggest in a permission error.
    pub fn required_role(self) -> &'static str {
        match self {
            Access::Probe | Access::Identify | Access::Read | Access::Report => "reader",
            Access::Register => "service/NAME",
            Access::Sync => "source/NAME",
            Access::Deploy => "deployer/SERVICE or operator/NAME",
            Access::Backup => "backup/NAME or operator/NAME",
            Access::Operate => "operator/NAME",
            Access::Replicate => "replica/ID",
        }
    }
}
