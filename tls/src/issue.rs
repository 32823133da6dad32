//! Makes a CA and certificates, for clusters without a CA of their company.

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
use crate::certificate::CLOCK_SKEW;
use crate::credentials::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
use crate::roles::{Role, TRUST_DOMAIN};

/// An open directory. On Linux, its [`path`](Self::path) keeps leading to this directory, even if
/// another user renames or replaces the directory meanwhile.
#[derive(Debug)]
pub struct OpenDirectory {
    _file: fs::File,
    path: PathBuf,
}

/// The key of the CA. It stays on the machine of the operator.
pub const CA_KEY_FILE: &str = "ca.key";

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);

/// A CA that signs certificates.
#[derive(Debug)]
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key, as PEM.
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
    /// Creates a CA.
    pub fn new() -> Result<Authority, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut parameters = ca_parameters(&key)?;
        set_lifetime(&mut parameters, SystemTime::now(), CA_LIFETIME);
        Ok(Authority {
            certificate: parameters.self_signed(&key)?.pem(),
            issuer: Issuer::new(parameters, key),
        })
    }

    /// Reads a CA that [`Authority::write`] wrote.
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

    /// Whether a directory has a `ca.crt`, but without this CA.
    pub fn is_missing_in(&self, directory: &Path) -> bool {
        read_cas(directory).is_some_and(|cas| !cas.contains(self.certificate.trim()))
    }

    /// Writes the CA to a directory, which must not have one.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        create_private_directory(directory)?;
        write_new(
            &directory.join(CA_KEY_FILE),
            self.issuer.key().serialize_pem(),
        )?;
        write_new(&directory.join(CA_FILE), &self.certificate)?;
        sync_directory(directory)
    }

    /// Issues a certificate that proves `role`. `hosts`: DNS names and IP addresses, for clients
    /// that verify them.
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
    /// The names and contents of `ca.crt`, `tls.key` and `tls.crt`.
    pub fn files(&self) -> [(&'static str, &str); 3] {
        [
            (CA_FILE, &self.ca),
            (KEY_FILE, &self.key),
            (CERTIFICATE_FILE, &self.certificate),
        ]
    }

    /// Writes `tls.crt`, `tls.key` and `ca.crt` to a directory. Replaces earlier files, each at
    /// once. Keeps their owner, and further CAs if the directory trusts this one already.
    ///
    /// # Errors
    /// A file cannot be written, or the directory belongs to another user, or all users can write
    /// to it. They could read the key, or add a CA. The group of the directory is trusted.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        create_private_directory(directory)?;
        let directory = OpenDirectory::open(directory)?;
        #[cfg(unix)]
        check_is_private(directory.path())?;
        self.renew(directory.path())
    }

    /// Like [`IssuedCertificate::write`], for a directory that has a valid certificate of the same role. It
    /// can belong to another user, if that user has the key of this certificate.
    pub fn renew(&self, directory: &Path) -> io::Result<()> {
        let trusted = self.trusted_in(directory);
        let files = [
            (CA_FILE, trusted.as_bytes()),
            (KEY_FILE, self.key.as_bytes()),
            (CERTIFICATE_FILE, self.certificate.as_bytes()),
        ];
        replace_files(directory, &files)
    }

    /// The CAs that a directory should trust, in PEM. These are its current CAs if they include the
    /// CA of this certificate, and otherwise only that CA.
    pub fn trusted_in(&self, directory: &Path) -> String {
        let trusted = read_cas(directory).filter(|cas| cas.contains(self.ca.trim()));
        trusted.unwrap_or_else(|| self.ca.clone())
    }
}

/// Replaces files, each given by its name and contents. A file keeps its owner, and only the owner
/// can read it. All files are written before the first one is renamed, so that a full disk cannot
/// leave a new key beside an old certificate.
///
/// # Errors
/// A file cannot be written or renamed.
pub fn replace_files(directory: &Path, files: &[(&str, &[u8])]) -> io::Result<()> {
    let temporary = |name: &str| directory.join(format!(".{name}.new"));
    for (name, contents) in files {
        let new = temporary(name);
        // An interrupted run may have left this file. If it cannot be removed, `write_new` fails.
        let _ = fs::remove_file(&new);
        let _file = write_new(&new, contents)?;

        // Root may renew the files of a service, so the new file gets the owner of the old one. The
        // owner is set on the open file, because the user of the service could replace the path by
        // a link to any other file. If that fails, the file keeps belonging to this user.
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

/// The parameters of a CA. Its name has a part of the public key, so that CAs of different clusters
/// have different names.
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

/// Creates a directory that only this user can read.
fn create_private_directory(directory: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(directory)
}

/// The `ca.crt` of a directory. `None`: it has none.
fn read_cas(directory: &Path) -> Option<String> {
    let cas = ca_file::read(&directory.join(CA_FILE)).ok()?;
    String::from_utf8(cas).ok()
}

/// Checks that a directory belongs to this user or to root, and is not writable by all users.
///
/// Its group may write to it, because many systems give each user a group of their own and create
/// directories with the mode 775.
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
            "other users can write to this directory, so they could read the key; name a new directory",
        ))
    }
}

/// Writes a file that only this user can read. Fails if it exists.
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

/// Makes the names in a directory durable, so that a power failure cannot undo a renewal.
fn sync_directory(directory: &Path) -> io::Result<()> {
    // Windows cannot open a directory as a file.
    if cfg!(unix) {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(())
}
