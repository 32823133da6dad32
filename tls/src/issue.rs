//! Generates a CA and issues certificates, for deployments without an existing PKI.

use std::fs;
use std::io::{self, Write};
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};

use crate::ca_file;
use crate::certificate::{CLOCK_SKEW, ORGANIZATION};
use crate::credentials::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
use crate::roles::{Role, TRUST_DOMAIN};

/// An open directory handle.
///
/// On Linux, [`path`](Self::path) keeps referring to the same directory even if another user
/// renames or replaces it.
#[derive(Debug)]
pub struct OpenDirectory {
    _file: fs::File,
    path: PathBuf,
}

/// File name of the CA's private key, which should never leave the operator's machine.
pub const CA_KEY_FILE: &str = "ca.key";

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A CA that signs certificates.
#[derive(Debug)]
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A PEM-encoded certificate, along with its key and CA.
#[derive(Debug)]
pub struct IssuedCertificate {
    certificate: String,
    key: String,
    ca: String,
}

impl OpenDirectory {
    pub fn open(path: &Path) -> io::Result<OpenDirectory> {
        let file = fs::File::open(path)?;
        #[cfg(target_os = "linux")]
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        #[cfg(not(target_os = "linux"))]
        let path = path.to_owned();
        Ok(OpenDirectory { _file: file, path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Authority {
    /// Generates a self-signed CA that is valid for 10 years.
    pub fn new() -> Result<Authority, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = ca_parameters(&key)?;
        set_lifetime(&mut parameters, SystemTime::now(), CA_LIFETIME);
        Ok(Authority {
            certificate: parameters.self_signed(&key)?.pem(),
            issuer: Issuer::new(parameters, key),
        })
    }

    /// Loads a CA saved by [`Authority::write`].
    pub fn read(directory: &Path) -> Result<Authority, TlsError> {
        let read = |name| {
            let path = directory.join(name);
            String::from_utf8(ca_file::read(&path)?).map_err(|error| TlsError {
                path,
                reason: error.to_string(),
            })
        };
        let certificate = read(CA_FILE)?;
        let key = read(CA_KEY_FILE)?;
        ca_file::check_unencrypted(&directory.join(CA_KEY_FILE), key.as_bytes())?;

        let issuer = KeyPair::from_pem(&key)
            .and_then(|key| Ok(Issuer::new(ca_parameters(&key)?, key)))
            .map_err(|error| TlsError {
                path: directory.join(CA_KEY_FILE),
                reason: error.to_string(),
            })?;
        Ok(Authority {
            certificate,
            issuer,
        })
    }

    /// Returns whether `directory` contains a `ca.crt` that doesn't include this CA.
    pub fn is_missing_in(&self, directory: &Path) -> bool {
        read_cas(directory).is_some_and(|cas| !cas.contains(self.certificate.trim()))
    }

    /// Saves the CA to `directory`, failing if it already contains one.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        create_private_directory(directory)?;
        write_new(
            &directory.join(CA_KEY_FILE),
            self.issuer.key().serialize_pem(),
        )?;
        write_new(&directory.join(CA_FILE), &self.certificate)?;
        sync_directory(directory)
    }

    /// Issues a certificate for `role`.
    ///
    /// `hosts` lists the DNS names and IP addresses to include for clients that verify hostnames.
    pub fn issue(
        &self,
        role: &Role,
        hosts: &[String],
        valid_from: SystemTime,
        lifetime: Duration,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        let mut parameters = CertificateParams::new(hosts)?;
        let uri = format!("spiffe://{TRUST_DOMAIN}/{role}");
        parameters
            .subject_alt_names
            .push(SanType::URI(uri.try_into()?));
        parameters
            .distinguished_name
            .push(DnType::CommonName, role.to_string());
        parameters
            .distinguished_name
            .push(DnType::OrganizationName, ORGANIZATION);

        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        parameters.use_authority_key_identifier_extension = true;
        set_lifetime(&mut parameters, valid_from, lifetime);

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(IssuedCertificate {
            certificate: parameters.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
            ca: self.certificate.clone(),
        })
    }
}

impl IssuedCertificate {
    /// Returns the names and contents of `ca.crt`, `tls.key` and `tls.crt`.
    pub fn files(&self) -> [(&'static str, &str); 3] {
        [
            (CA_FILE, &self.ca),
            (KEY_FILE, &self.key),
            (CERTIFICATE_FILE, &self.certificate),
        ]
    }

    /// Writes `tls.crt`, `tls.key` and `ca.crt` to `directory`.
    ///
    /// Each file is replaced atomically and keeps its owner. If `ca.crt` already includes the
    /// issuing CA, the file's other CAs are preserved.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the directory is world-writable or owned by another non-root
    /// user. In such a directory, someone else could steal the key or add a CA. Group write access
    /// is allowed.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        create_private_directory(directory)?;
        let directory = OpenDirectory::open(directory)?;
        #[cfg(unix)]
        check_is_private(directory.path())?;
        self.renew(directory.path())
    }

    /// Like [`IssuedCertificate::write`], but allows a directory owned by another user.
    ///
    /// Only use this if the directory already holds a valid certificate and key for the same role.
    pub fn renew(&self, directory: &Path) -> io::Result<()> {
        let trusted = self.trusted_in(directory);
        let files = [
            (CA_FILE, trusted.as_bytes()),
            (KEY_FILE, self.key.as_bytes()),
            (CERTIFICATE_FILE, self.certificate.as_bytes()),
        ];
        replace_files(directory, &files)
    }

    /// Returns the PEM bundle to write to the directory's `ca.crt`.
    ///
    /// This is the existing bundle if it includes the issuing CA, and just the issuing CA
    /// otherwise.
    fn trusted_in(&self, directory: &Path) -> String {
        let trusted = read_cas(directory).filter(|cas| cas.contains(self.ca.trim()));
        trusted.unwrap_or_else(|| self.ca.clone())
    }
}

/// Replaces files in `directory`, given as `(name, contents)` pairs.
///
/// Each file keeps its owner and is readable only by that owner. All files are staged before any is
/// renamed, so a full disk can't leave a new key with an old certificate.
///
/// # Errors
///
/// Fails if a file can't be written or renamed.
pub fn replace_files(directory: &Path, files: &[(&str, &[u8])]) -> io::Result<()> {
    let temporary = |name: &str| directory.join(format!(".{name}.new"));
    for (name, contents) in files {
        let new = temporary(name);
        // Clean up after an interrupted run. If this fails, `write_new` reports the error.
        let _ = fs::remove_file(&new);
        let _file = write_new(&new, contents)?;

        // Preserve the owner (best effort), since root may be renewing a service's files. Use the
        // file descriptor, because the service's user could swap the path for a symlink to any
        // other file.
        #[cfg(unix)]
        if let Ok(old) = fs::symlink_metadata(directory.join(name)) {
            use std::os::unix::fs::{MetadataExt as _, fchown};
            let _ = fchown(_file, Some(old.uid()), Some(old.gid()));
        }
    }

    for (name, _) in files {
        fs::rename(temporary(name), directory.join(name))?;
    }
    sync_directory(directory)
}

/// Returns a CA's certificate parameters. The name includes part of the public key to make it
/// unique.
fn ca_parameters(key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
    let id: String = key
        .public_key_raw()
        .iter()
        .rev()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect();

    let mut parameters = CertificateParams::new([])?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
        .distinguished_name
        .push(DnType::CommonName, format!("Trimtab CA {id}"));
    Ok(parameters)
}

fn set_lifetime(parameters: &mut CertificateParams, from: SystemTime, lifetime: Duration) {
    let since_epoch = from
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let from = date_time_ymd(1970, 1, 1) + since_epoch;
    parameters.not_before = from - CLOCK_SKEW.min(lifetime);
    parameters.not_after = from + lifetime;
}

/// Creates a directory that only the current user can access.
fn create_private_directory(directory: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(directory)
}

/// Reads a directory's `ca.crt`, returning `None` if it's missing or unreadable.
fn read_cas(directory: &Path) -> Option<String> {
    let cas = ca_file::read(&directory.join(CA_FILE)).ok()?;
    String::from_utf8(cas).ok()
}

/// Checks that a directory is owned by the current user or root, and isn't world-writable.
///
/// Group write access is allowed because many systems use per-user groups and default to mode 775.
#[cfg(unix)]
fn check_is_private(directory: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt as _;
    const ROOT: u32 = 0;
    const WRITABLE_BY_ALL: u32 = 0o002;

    let user = rustix::process::geteuid().as_raw();
    let metadata = fs::metadata(directory)?;
    if [ROOT, user].contains(&metadata.uid()) && metadata.mode() & WRITABLE_BY_ALL == 0 {
        Ok(())
    } else {
        Err(io::Error::other(
            "the directory is writable by other users, who could steal the key; choose a new \
             directory",
        ))
    }
}

/// Creates a file that only the current user can read, failing if it already exists.
fn write_new(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<fs::File> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let mut file = options.open(path)?;
    file.write_all(contents.as_ref())?;
    file.sync_all()?;
    Ok(file)
}

/// Flushes directory entries to disk, so that a power failure can't undo a renewal.
fn sync_directory(directory: &Path) -> io::Result<()> {
    // Windows cannot open a directory as a file.
    if cfg!(unix) {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(())
}
