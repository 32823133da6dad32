//! A throwaway certificate authority for tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use trimtab_tls::credentials::{CA_FILE, GRACE_MAX};
use trimtab_tls::issue::Authority;
use trimtab_tls::{Credentials, Role};

/// A CA that issues per-role certificates into a temporary directory.
#[derive(Debug)]
pub struct Certificates {
    authority: Authority,
    directory: TempDir,
    /// Hosts to include in every certificate, since gRPC clients and browsers verify hostnames.
    pub(crate) hosts: Vec<String>,
}

impl Default for Certificates {
    fn default() -> Self {
        let authority = Authority::new().expect("a CA");
        Self::from_authority(authority)
    }
}

impl Certificates {
    /// Creates a separate certificate directory with the same CA, such as for a second region.
    ///
    /// # Panics
    ///
    /// Panics if the CA can't be copied.
    #[must_use]
    pub fn with_same_ca(&self) -> Self {
        Self::from_authority(Authority::read(&self.directory().join("ca")).expect("a CA"))
    }

    fn from_authority(authority: Authority) -> Self {
        let directory = TempDir::new().expect("a temporary directory");
        let written = authority.write(&directory.path().join("ca"));
        written.expect("written");
        Self {
            authority,
            directory,
            hosts: vec!["127.0.0.1".to_owned(), "localhost".to_owned()],
        }
    }

    /// Returns the root directory, which contains `ca` and role directories like `service-catalog`.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the certificate directory for a role such as `service/catalog`, issuing the
    /// certificate on first use.
    ///
    /// # Panics
    ///
    /// Panics if `role` is invalid or the files can't be written.
    pub fn dir_for(&self, role: &str) -> PathBuf {
        let directory = self.directory().join(role.replace('/', "-"));
        if !directory.exists() {
            let day = Duration::from_secs(86_400);
            self.issue(role, SystemTime::now(), day, &directory);
        }
        directory
    }

    /// Issues a certificate into `directory`, replacing any existing one.
    ///
    /// # Panics
    ///
    /// Panics if `role` is invalid or the files can't be written.
    pub fn issue(&self, role: &str, from: SystemTime, lifetime: Duration, directory: &Path) {
        let role = Role::parse(role).expect("a role");
        let issued = self.authority.issue(&role, &self.hosts, from, lifetime);
        issued.expect("issued").write(directory).expect("written");
    }

    /// Atomically replaces the trust bundle in `directory` with the given CAs.
    ///
    /// # Panics
    ///
    /// Panics if the bundle can't be written.
    pub fn trust(directory: &Path, certificates: &[&Certificates]) {
        let ca = |certificates: &&Certificates| {
            fs::read_to_string(certificates.dir_for("reader").join(CA_FILE))
        };
        let cas: Result<String, _> = certificates.iter().map(ca).collect();
        fs::write(directory.join("new"), cas.expect("read")).expect("written");
        fs::rename(directory.join("new"), directory.join(CA_FILE)).expect("replaced");
    }

    /// Loads a role's credentials.
    ///
    /// # Panics
    ///
    /// Panics if [`Certificates::dir_for`] does.
    pub fn credentials(&self, role: &str) -> Credentials {
        Credentials::load(&self.dir_for(role), GRACE_MAX).expect("valid files")
    }
}
