//! Extracts the identity and validity period from X.509 certificates.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode as _;

/// How far `trimtab cert` backdates certificates to allow for clock skew. A certificate is never
/// backdated by more than its lifetime.
pub const CLOCK_SKEW: Duration = Duration::from_secs(300);

/// The subject organization that marks a certificate as backdated by exactly [`CLOCK_SKEW`].
pub(crate) const ORGANIZATION: &str = "trimtab cert";

/// A certificate's identity and validity period.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    pub identity: Identity,
    /// Start of the validity period, in Unix seconds.
    pub not_before: u64,
    /// End of the validity period (inclusive), in Unix seconds.
    pub not_after: u64,
    /// When the certificate was issued, in Unix seconds. Unless `trimtab cert` issued it, this is
    /// `not_before`, which the issuer may have backdated.
    pub issued_at: u64,
}

/// The name that a certificate authenticates.
///
/// This is its URI SAN, usually a SPIFFE ID such as `spiffe://trimtab/service/catalog`. If there is
/// no URI, it's `dns:` followed by the sorted, lowercase, comma-separated DNS names. The common
/// name is never used.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Identity(Arc<str>);

/// A leaf certificate followed by any intermediate CAs.
#[derive(Clone, Debug)]
pub struct CertificateChain(pub(crate) Vec<CertificateDer<'static>>);

#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CertificateError {
    #[error("not a valid X.509 certificate")]
    Encoding,
    #[error("the certificate contains more than one URI, so its identity is ambiguous")]
    MultipleUris,
    #[error(
        "the certificate's URI must have the form spiffe://DOMAIN/PATH and contain only valid \
         URI characters"
    )]
    InvalidUri,
    #[error("the certificate contains no URI or DNS name")]
    NoName,
}

impl Certificate {
    /// Parses a certificate without verifying its signature.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
        // webpki enforces name constraints, so use its parser here too. That way, we read exactly
        // the names that were checked.
        let parsed =
            EndEntityCert::try_from(certificate).map_err(|_| CertificateError::Encoding)?;
        let validity = Validity::from_der(certificate).ok_or(CertificateError::Encoding)?;

        let mut uris = parsed.valid_uri_names();
        let identity = match (uris.next(), uris.next()) {
            (Some(uri), None) if is_identity(uri) => uri.into(),
            (Some(_), None) => return Err(CertificateError::InvalidUri),
            (Some(_), Some(_)) => return Err(CertificateError::MultipleUris),
            (None, _) => {
                let names: BTreeSet<String> = parsed
                    .valid_dns_names()
                    .map(str::to_ascii_lowercase)
                    .collect();
                if names.is_empty() {
                    return Err(CertificateError::NoName);
                }
                let names: Vec<String> = names.into_iter().collect();
                format!("dns:{}", names.join(",")).into()
            }
        };

        let mut parsed = Certificate {
            identity: Identity(identity),
            not_before: validity.not_before,
            not_after: validity.not_after,
            issued_at: validity.not_before,
        };
        if is_issued_by_trimtab(certificate) {
            parsed.issued_at = parsed.not_after - parsed.lifetime();
        }
        Ok(parsed)
    }

    /// Returns the certificate's lifetime in seconds, excluding the [`CLOCK_SKEW`] backdating.
    pub fn lifetime(&self) -> u64 {
        let total = self.not_after.saturating_sub(self.not_before);
        total - CLOCK_SKEW.as_secs().min(total / 2)
    }

    /// Returns the grace period in seconds, which is the certificate's lifetime capped at `max`.
    ///
    /// During this period, an expired certificate is still accepted for some requests.
    pub fn grace(&self, max: Duration) -> u64 {
        self.lifetime().min(max.as_secs())
    }

    /// Returns when the grace period ends, in Unix seconds.
    pub fn grace_expires_at(&self, max: Duration) -> u64 {
        self.not_after + self.grace(max)
    }

    /// Returns when renewal becomes overdue, in Unix seconds.
    ///
    /// This is when 30% of the validity period remains. cert-manager renews with a third remaining,
    /// which leaves time for the files to be updated.
    pub fn renewal_due(&self) -> u64 {
        let total = self.not_after.saturating_sub(self.not_before);
        self.not_after - total * 3 / 10
    }
}

fn is_issued_by_trimtab(certificate: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = CertificateInner::<Raw>::from_der(certificate) else {
        return false;
    };
    let organization = parsed.tbs_certificate().subject().organization();
    organization.is_ok_and(|name| name.is_some_and(|name| name.value() == ORGANIZATION))
}

/// Returns whether a URI is acceptable as an identity.
///
/// The `dns:` scheme is rejected because it could impersonate a DNS name that the CA never
/// verified.
fn is_identity(uri: &str) -> bool {
    let scheme = uri.split_once("://").map(|(scheme, _)| scheme);
    let is_dns = |scheme: &str| scheme.to_ascii_lowercase().starts_with("dns");
    scheme.is_some_and(|scheme| !is_dns(scheme))
        && uri.chars().all(|character| character.is_ascii_graphic())
}

/// An inclusive validity period, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Validity {
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

impl Validity {
    /// Assumed for CAs whose dates can't be parsed, such as dates before 1970.
    pub(crate) const UNLIMITED: Validity = Validity {
        not_before: 0,
        not_after: u64::MAX,
    };

    /// Returns the length of the period in seconds.
    pub(crate) fn lifetime(self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// Parses the validity period, returning `None` if it's malformed or ends before it starts.
    pub(crate) fn from_der(certificate: &CertificateDer<'_>) -> Option<Validity> {
        let parsed = CertificateInner::<Raw>::from_der(certificate).ok()?;
        let validity = parsed.tbs_certificate().validity();
        let not_before = validity.not_before.to_unix_duration().as_secs();
        let not_after = validity.not_after.to_unix_duration().as_secs();
        (not_before <= not_after).then_some(Validity {
            not_before,
            not_after,
        })
    }
}

impl Identity {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the SPIFFE trust domain, such as `corp` for `spiffe://corp/ns/shop/sa/cart`.
    pub fn trust_domain(&self) -> Option<&str> {
        let (domain, _path) = self.0.strip_prefix("spiffe://")?.split_once('/')?;
        Some(domain)
    }

    /// Returns the URI, or each DNS name prefixed with `dns:`.
    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        let (prefix, names) = match self.0.strip_prefix("dns:") {
            Some(names) => ("dns:", names.split(',').collect()),
            None => ("", vec![&*self.0]),
        };
        names.into_iter().map(move |name| format!("{prefix}{name}"))
    }
}

impl From<&str> for Identity {
    fn from(text: &str) -> Self {
        Identity(text.into())
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
