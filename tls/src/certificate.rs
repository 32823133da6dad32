//! The identity and the validity of a certificate.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode as _;

/// `trimtab cert` issues certificates that are valid a little earlier, because clocks differ: by
/// this time, and at most their lifetime.
pub const CLOCK_SKEW: Duration = Duration::from_secs(300);

/// What a certificate says about its owner.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    pub identity: Identity,
    /// First second of its validity, in seconds since 1970.
    pub not_before: u64,
    /// Last second of its validity, in seconds since 1970.
    pub not_after: u64,
}

/// The name that a certificate proves: its URI, usually a SPIFFE id such as
/// `spiffe://trimtab/service/catalog`. Without a URI, `dns:` and its DNS names in lower case,
/// sorted and separated by commas. The common name is never used.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Identity(Arc<str>);

/// A certificate, then those of intermediate CAs.
#[derive(Clone, Debug)]
pub struct CertificateChain(pub(crate) Vec<CertificateDer<'static>>);

#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CertificateError {
    #[error("it is not a valid X.509 certificate")]
    Encoding,
    #[error("it names more than one URI, so it is not clear which identity it proves")]
    MultipleUris,
    #[error(
        "its URI is not of the form spiffe://DOMAIN/PATH, or has characters that a URI cannot have"
    )]
    InvalidUri,
    #[error("it names neither a URI nor a DNS name")]
    NoName,
}

impl Certificate {
    /// Reads a certificate. Does not verify its signature.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
        // The names come from the parser that also checks their constraints.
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

        Ok(Certificate {
            identity: Identity(identity),
            not_before: validity.not_before,
            not_after: validity.not_after,
        })
    }

    /// How long the certificate is valid after it was issued, in seconds. The time by which it was
    /// backdated, [`CLOCK_SKEW`], does not count.
    pub fn lifetime(&self) -> u64 {
        let total = self.not_after - self.not_before.min(self.not_after);
        total - CLOCK_SKEW.as_secs().min(total / 2)
    }

    /// How long an expired certificate is accepted for some requests, in seconds: its lifetime, and
    /// at most `max`.
    pub fn grace(&self, max: Duration) -> u64 {
        self.lifetime().min(max.as_secs())
    }

    /// The end of the grace period, in seconds since 1970.
    pub fn grace_expires_at(&self, max: Duration) -> u64 {
        self.not_after + self.grace(max)
    }

    /// The time from which a certificate should have been replaced, in seconds since 1970: three
    /// tenths of its lifetime before its end. cert-manager replaces it when a third is left, and
    /// the files change a little later.
    pub fn renewal_due(&self) -> u64 {
        self.not_after - (self.not_after - self.not_before.min(self.not_after)) * 3 / 10
    }
}

/// Whether a URI can be an identity. One that begins with `dns:` would look like a DNS name, which
/// the CA may not have verified.
fn is_identity(uri: &str) -> bool {
    let scheme = uri.split_once("://").map(|(scheme, _)| scheme);
    let is_dns = |scheme: &str| scheme.to_ascii_lowercase().starts_with("dns");
    scheme.is_some_and(|scheme| !is_dns(scheme))
        && uri.chars().all(|character| character.is_ascii_graphic())
}

/// The first and the last second in which a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Validity {
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

impl Validity {
    /// The validity of a CA whose dates cannot be read, such as dates before 1970.
    pub(crate) const UNLIMITED: Validity = Validity {
        not_before: 0,
        not_after: u64::MAX,
    };

    /// The length of the validity period, in seconds.
    pub(crate) fn lifetime(self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// Reads the validity. Returns `None` if the certificate cannot be decoded, or ends before it
    /// begins.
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

    /// `corp` for `spiffe://corp/ns/shop/sa/cart`.
    pub fn trust_domain(&self) -> Option<&str> {
        Some(self.0.strip_prefix("spiffe://")?.split_once('/')?.0)
    }

    /// The URI, or each DNS name with the prefix `dns:`.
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
