//! Builds certification paths to trusted CAs and computes their validity periods.
//!
//! A chain can include unused intermediates, such as an old cross-signed CA. Their dates must not
//! affect the result.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage, VerifiedPath};

use crate::certificate::Validity;
use crate::directory::CA_FILE;
use crate::provider::PROVIDER;

/// Maximum number of intermediate CAs in a chain.
///
/// Unauthenticated peers control the chain, and path building is exponential: 4 intermediates take
/// milliseconds, but 10 take seconds.
const INTERMEDIATES_MAX: usize = 4;

/// A verified path from a certificate to a trusted CA.
#[derive(Debug)]
pub(crate) struct Path {
    /// The period during which the leaf and every intermediate on the path are valid.
    pub(crate) validity: Validity,
    pub(crate) ca: TrustAnchor<'static>,
}

/// Why a certificate has no valid path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error("the certificate chain contains {0} intermediate CAs (maximum {INTERMEDIATES_MAX})")]
    TooManyIntermediates(usize),
    #[error(
        "the certificate or an intermediate CA lacks {0} in its extended key usage; reissue it \
         with both serverAuth and clientAuth"
    )]
    KeyUsage(&'static str),
    #[error(
        "the certificate is not signed by a CA in {CA_FILE}, or its chain is missing an \
         intermediate CA"
    )]
    UnknownIssuer,
    #[error("the validity periods of the certificate and an intermediate CA do not overlap")]
    NeverValid,
    #[error("the certificate violates its CA's name constraints")]
    NameConstraints,
    #[error("the chain starts with a CA certificate; put the leaf certificate first")]
    IsCa,
    #[error("invalid certificate: {0}")]
    Other(Error),
}

/// Which side of the connection presents the certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    Client,
    Server,
}

pub(crate) fn check_intermediate_count(
    intermediates: &[CertificateDer<'_>],
) -> Result<(), PathError> {
    match intermediates.len() {
        0..=INTERMEDIATES_MAX => Ok(()),
        count => Err(PathError::TooManyIntermediates(count)),
    }
}

/// Returns every time at which a path could expire, latest first.
///
/// A path expires as soon as any of its certificates does, so the candidates are the leaf's expiry
/// and any earlier intermediate expiries.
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
/// Among paths that became valid by `now`, this picks the one that expires last. If there are none,
/// it picks the one that becomes valid first. Ties go to the later `ca_expiry`. Both `now` and
/// `ca_expiry` are in Unix seconds.
pub(crate) fn find_best(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    usage: Usage,
    now: u64,
    ca_expiry: impl Fn(&TrustAnchor<'_>) -> u64,
) -> Result<Path, PathError> {
    check_intermediate_count(intermediates)?;
    let parsed = EndEntityCert::try_from(certificate).map_err(PathError::Other)?;

    let paths = RefCell::new(Vec::new());
    // We need every path, but webpki stops as soon as this callback accepts one. Record each path
    // and then reject it, so that the search continues.
    let record_path = |path: &VerifiedPath<'_>| {
        paths.borrow_mut().extend(Path::from_verified(path));
        Err(Error::UnknownIssuer)
    };

    let mut cause = None;
    // webpki only finds paths that are valid at a given instant. Every usable path is valid in its
    // final second, so searching at each expiry finds them all.
    for expiry in expiries(certificate, intermediates) {
        let verified = parsed.verify_for_usage(
            PROVIDER.signature_verification_algorithms.all,
            &roots.roots,
            intermediates,
            expiry,
            usage.key_usage(),
            None,
            Some(&record_path),
        );
        cause = cause.or(verified.err().and_then(|error| usage.convert_error(error)));
    }

    let best = paths.into_inner().into_iter().max_by_key(|path: &Path| {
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
            let ca_validity = Validity::from_der(&intermediate.der())?;
            validity.not_before = validity.not_before.max(ca_validity.not_before);
            validity.not_after = validity.not_after.min(ca_validity.not_after);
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

    /// Returns the error for a certificate that doesn't allow this usage.
    pub(crate) fn missing_usage_error(self) -> PathError {
        PathError::KeyUsage(match self {
            Usage::Client => "clientAuth",
            Usage::Server => "serverAuth",
        })
    }

    /// Converts a webpki error, ignoring date errors because the path may be valid at another time.
    fn convert_error(self, error: Error) -> Option<PathError> {
        let cause = match error {
            Error::CertExpired { .. } | Error::CertNotValidYet { .. } => return None,
            Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => {
                self.missing_usage_error()
            }
            // An unknown CA with the same name as a trusted one shows up as an invalid signature.
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => PathError::UnknownIssuer,
            Error::NameConstraintViolation => PathError::NameConstraints,
            Error::CaUsedAsEndEntity => PathError::IsCa,
            error => PathError::Other(error),
        };
        Some(cause)
    }
}
