//! Finds the paths from a certificate to the trusted CAs, and the time in which each is valid.
//!
//! A certificate may come with intermediate CAs that are on no valid path, such as an old
//! cross-signed one. Their validity does not count.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage, VerifiedPath};

use crate::certificate::Validity;
use crate::directory::CA_FILE;
use crate::provider::PROVIDER;

/// Maximum number of intermediate CAs that a certificate may come with. The time to find a path
/// among them grows exponentially: with 4 it takes milliseconds, with 10 seconds. Anyone can send
/// them, before anything is verified.
const INTERMEDIATES_MAX: usize = 4;

/// A verified path from a certificate to a trusted CA.
#[derive(Debug)]
pub(crate) struct Path {
    /// The time in which the certificate and all intermediate CAs of the path are valid.
    pub(crate) validity: Validity,
    pub(crate) ca: TrustAnchor<'static>,
}

/// Why a certificate has no valid path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error("its certificate comes with {0} intermediate CAs; the maximum is {INTERMEDIATES_MAX}")]
    TooManyIntermediates(usize),
    #[error(
        "its extended key usage lacks {0}, or that of an intermediate CA does. Let the CA issue it for both serverAuth and clientAuth"
    )]
    KeyUsage(&'static str),
    #[error(
        "no CA of {CA_FILE} has signed it, or an intermediate CA is missing after it in this file"
    )]
    UnknownIssuer,
    #[error("an intermediate CA is not valid at any time at which the certificate is")]
    NeverValid,
    #[error("the name constraints of its CA do not allow its names")]
    NameConstraints,
    #[error("its first certificate is that of a CA; put the certificate of the process first")]
    IsCa,
    #[error("it is not a valid certificate: {0}")]
    Other(Error),
}

/// The side of a connection that shows a certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    Client,
    Server,
}

pub(crate) fn check_count(intermediates: &[CertificateDer<'_>]) -> Result<(), PathError> {
    match intermediates.len() {
        0..=INTERMEDIATES_MAX => Ok(()),
        count => Err(PathError::TooManyIntermediates(count)),
    }
}

/// The times at which a path can expire, the latest first. A path expires with the first of its
/// certificates, so these are the expiry of `certificate` and the earlier ones of `intermediates`.
pub(crate) fn expiries(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Vec<UnixTime> {
    let Some(leaf) = Validity::from_der(certificate) else {
        return Vec::new();
    };

    let ca_validities = intermediates.iter().filter_map(Validity::from_der);
    let mut expiries: Vec<u64> = ca_validities
        .chain([leaf])
        .map(|validity| validity.not_after.min(leaf.not_after))
        .collect();
    expiries.sort_unstable_by_key(|expiry| Reverse(*expiry));
    expiries.dedup();

    let to_time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    expiries.into_iter().map(to_time).collect()
}

/// Returns the best path from `certificate` to one of `roots`.
///
/// Of the paths whose validity has begun at `now`, the best one expires last. If none has begun,
/// the best one begins first. Between equal paths, the one with the greater `ca_expiry` wins.
pub(crate) fn best(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    usage: Usage,
    now: u64,
    ca_expiry: impl Fn(&TrustAnchor<'_>) -> u64,
) -> Result<Path, PathError> {
    check_count(intermediates)?;
    let parsed = EndEntityCert::try_from(certificate).map_err(PathError::Other)?;

    let found = RefCell::new(Vec::new());
    // webpki stops at the first path that this callback accepts. To see all paths, the callback
    // stores each one and then returns an error.
    let collect = |path: &VerifiedPath<'_>| {
        found.borrow_mut().extend(Path::from_verified(path));
        Err(Error::UnknownIssuer)
    };

    let mut cause = None;
    // webpki finds only the paths that are valid at one given time. A path that is ever valid is
    // valid in its last second, so a search at each expiry finds all paths.
    for expiry in expiries(certificate, intermediates) {
        let verified = parsed.verify_for_usage(
            PROVIDER.signature_verification_algorithms.all,
            &roots.roots,
            intermediates,
            expiry,
            usage.key_usage(),
            None,
            Some(&collect),
        );
        cause = cause.or(verified.err().and_then(|error| usage.cause(error)));
    }

    let best = found.into_inner().into_iter().max_by_key(|path: &Path| {
        let valid_from = path.validity.not_before.max(now);
        (
            Reverse(valid_from),
            path.validity.not_after,
            ca_expiry(&path.ca),
        )
    });
    best.ok_or(cause.unwrap_or(PathError::NeverValid))
}

impl Path {
    fn from_verified(path: &VerifiedPath<'_>) -> Option<Path> {
        let mut validity = Validity::from_der(&path.end_entity().der())?;
        for intermediate in path.intermediate_certificates() {
            let other = Validity::from_der(&intermediate.der())?;
            validity.not_before = validity.not_before.max(other.not_before);
            validity.not_after = validity.not_after.min(other.not_after);
        }
        let ca = path.anchor().to_owned();
        Some(Path { validity, ca })
    }
}

impl Usage {
    fn key_usage(self) -> KeyUsage {
        match self {
            Usage::Client => KeyUsage::client_auth(),
            Usage::Server => KeyUsage::server_auth(),
        }
    }

    /// The error for a certificate that does not allow this usage.
    pub(crate) fn missing(self) -> PathError {
        PathError::KeyUsage(match self {
            Usage::Client => "clientAuth",
            Usage::Server => "serverAuth",
        })
    }

    /// Translates an error of webpki. Returns `None` if the error says only that the path is not
    /// valid at the time of the verification, because the path may be valid at another time.
    fn cause(self, error: Error) -> Option<PathError> {
        let cause = match error {
            Error::CertExpired { .. } | Error::CertNotValidYet { .. } => return None,
            Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => self.missing(),
            // The signature is invalid if an unknown CA has the same name as a trusted one.
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => PathError::UnknownIssuer,
            Error::NameConstraintViolation => PathError::NameConstraints,
            Error::CaUsedAsEndEntity => PathError::IsCa,
            error => PathError::Other(error),
        };
        Some(cause)
    }
}
