//! Certificates of a CA that exists for one test.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use trimtab_server::auth::tls_settings::TlsSettings;
use trimtab_tls::credentials::{CA_FILE, GRACE_MAX};
use trimtab_tls::issue::Authority;
use trimtab_tls::{Credentials, Role, RoleMapping};

/// The hosts in every certificate. Stock gRPC clients verify the host of a server.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];

/// A CA, and a directory with a certificate for each role.
#[derive(Debug)]
pub struct Certificates {
    authority: Authority,
    directory: TempDir,
}

impl Default for Certificates {
    fn default() -> Self {
        Self {
            authority: Authority::new().expect("a CA"),
            directory: TempDir::new().expect("a temporary directory"),
        }
    }
}

impl Certificates {
    /// Returns the directory with the certificate of a role, such as `service/catalog`. Issues the
    /// certificate if it does not exist.
    ///
    /// # Panics
    /// When `role` is not a role, or the disk is full.
    pub fn of(&self, role: &str) -> PathBuf {
        let directory = self.directory.path().join(role);
        if !directory.exists() {
            let day = Duration::from_secs(86_400);
            self.issue(role, SystemTime::now(), day, &directory);
        }
        directory
    }

    /// Issues a certificate that is valid from `from` for `lifetime`. Writes it to a directory, and
    /// replaces an earlier one.
    ///
    /// # Panics
    /// When `role` is not a role, or the disk is full.
    pub fn issue(&self, role: &str, from: SystemTime, lifetime: Duration, directory: &Path) {
        let role = Role::parse(role).expect("a role");
        let hosts = HOSTS.map(str::to_owned);
        let issued = self.authority.issue(&role, &hosts, from, lifetime);
        issued.expect("issued").write(directory).expect("written");
    }

    /// Replaces the trusted CAs in a directory with the CAs of these certificates.
    ///
    /// # Panics
    /// When the disk is full.
    pub fn trust(directory: &Path, certificates: &[&Certificates]) {
        let ca = |certificates: &&Certificates| {
            fs::read_to_string(certificates.of("reader").join(CA_FILE))
        };
        let cas: Result<String, _> = certificates.iter().map(ca).collect();
        fs::write(directory.join("new"), cas.expect("read")).expect("written");
        fs::rename(directory.join("new"), directory.join(CA_FILE)).expect("replaced");
    }

    /// Returns the credentials of a role.
    ///
    /// # Panics
    /// As [`Certificates::of`].
    pub fn credentials(&self, role: &str) -> Credentials {
        Credentials::load(&self.of(role), GRACE_MAX).expect("valid files")
    }

    /// Returns the TLS settings of a replica. The source `deploying` may ship releases.
    ///
    /// # Panics
    /// As [`Certificates::of`].
    pub fn replica(&self, id: u64) -> Arc<TlsSettings> {
        let credentials = self.credentials(&format!("replica/{id}"));
        let roles = RoleMapping::new(credentials.current().identity(), &[]);
        Arc::new(TlsSettings {
            revoked: HashSet::new(),
            deploying_sources: vec!["deploying".parse().expect("a name")],
            credentials,
            roles: roles.expect("no mappings"),
            max_grace: GRACE_MAX,
            allow_plain_text: false,
            allow_anonymous: false,
        })
    }
}
