//! The kinds of access, and the roles that have them (pure).

use trimtab_tls::Role;

/// What a request does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// Asks whether the replica runs and is ready. Probes have no certificate.
    Probe,
    /// Asks which replica of which cluster answers. Each command begins with it.
    Identify,
    /// Reads services, instances, routes and the state of the cluster.
    Read,
    /// Reports the load of instances. It influences warnings, and checks that refuse a change.
    Report,
    /// Registers instances of the client's own service, and keeps them registered.
    Register,
    /// Sets the instances of the client's own source.
    Sync,
    /// Changes routes, rollouts or instances. `Admin` checks which services a deployer may change.
    Deploy,
    /// Saves the state.
    Backup,
    /// Changes what concerns all services: replicas, revocations, sources, and which services
    /// exist.
    Operate,
    /// Speaks for a replica.
    Replicate,
}

/// What the client of a connection has proven.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Subject {
    /// A certificate that gives a role.
    Role(Role),
    /// A certificate that gives none.
    Unmapped,
    /// TLS without a certificate, and the settings let such clients read.
    Anonymous,
    /// TLS without a certificate otherwise. Only the HTTP port accepts it, for probes.
    Unauthenticated,
    /// The connection has no TLS, and the settings of the replica allow that.
    Plaintext,
    /// No TLS, by `--eureka-plaintext`. That port limits it to the services of the flag.
    EurekaPlaintext,
}

/// The command that makes a certificate for a role.
pub fn issue_command(role: &Role) -> String {
    let host = match role {
        Role::Replica(_) => " --host HOST",
        _ => "",
    };
    format!("trimtab cert issue {role}{host} --out DIR")
}

/// Whether a client has an access. `is_expired`: its certificate has expired, and its grace period
/// has not. Then it may read and keep its instances registered, so that calls continue. Replicas go
/// on too: without them no instance stays registered.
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

impl Access {
    /// The role that an error names.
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
