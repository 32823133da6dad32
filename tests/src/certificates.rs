//! Certificates of a CA that exists for one test.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use trimtab_tls::credentials::{CA_FILE, GRACE_MAX};
use trimtab_tls::issue::Authority;
use trimtab_tls::{Credentials, Role};

/// A CA, and a directory with a certificate for each role.
#[derive(Debug)]
pub struct Certificates {
    authority: Authority,
    directory: TempDir,
    /// The hosts in every certificate. gRPC clients and browsers verify the host of a server.
    pub(crate) hosts: Vec<String>,
}

impl Default for Certificates {
    fn default() -> Self {
        let authority = Authority::new().expect("a CA");
        Self::from_authority(authority)
    }
}

impl Certificates {
    /// Returns a new directory for certificates of the same CA, as a second region has.
    ///
    /// # Panics
    /// When the disk is full.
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

    /// The directory with the CA in `ca`, and with certificates such as `service-catalog`.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the directory with the certificate of a role, such as `service/catalog`. Issues the
    /// certificate if it does not exist.
    ///
    /// # Panics
    /// When `role` is not a role, or the disk is full.
    pub fn dir_for(&self, role: &str) -> PathBuf {
        let directory = self.directory().join(role.replace('/', "-"));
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
        let issued = self.authority.issue(&role, &self.hosts, from, lifetime);
        issued.expect("issued").write(directory).expect("written");
    }

    /// Replaces the trusted CAs in a directory with the CAs of these certificates.
    ///
    /// # Panics
    /// When the disk is full.
    pub fn trust(directory: &Path, certificates: &[&Certificates]) {
        let ca = |certificates: &&Certificates| {
            fs::read_to_string(certificates.dir_for("reader").join(CA_FILE))
        };
        let cas: Result<String, _> = certificates.iter().map(ca).collect();
        fs::write(directory.join("new"), cas.expect("read")).expect("written");
        fs::rename(directory.join("new"), directory.join(CA_FILE)).expect("replaced");
    }

    /// Returns the credentials of a role.
    ///
    /// # Panics
    /// As [`Certificates::dir_for`].
    pub fn credentials(&self, role: &str) -> Credentials {
        Credentials::load(&self.dir_for(role), GRACE_MAX).expect("valid files")
    }
}
