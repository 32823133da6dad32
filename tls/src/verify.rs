//! Verifies the certificate of the other side. Accepts an expired one for a grace period.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use tokio::sync::watch;

use crate::certificate::{Certificate, Identity};
use crate::path;
use crate::roles::{Role, RoleMapping};

/// What a server must prove.
#[derive(Clone, Debug)]
pub enum Expected {
    /// That it is a replica of the registry. `id` is its number, if it is known. A certificate that
    /// gives no role is accepted if it is valid for the host name and `id` is not known.
    Replica { roles: RoleMapping, id: Option<u64> },
    /// Exactly this identity.
    Identity(Identity),
    /// The host name that the client connects to.
    HostName,
}

impl Expected {
    fn check(&self, found: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
        let host_matches = || verify_server_name(&ParsedCertificate::try_from(found)?, host);
        let identity = match Certificate::parse(found) {
            Ok(certificate) => certificate.identity,
            Err(_) if matches!(self, Expected::HostName) => return host_matches(),
            Err(error) => return Err(refused(error)),
        };

        match self {
            Expected::HostName => host_matches(),
            Expected::Identity(expected) if identity == *expected => Ok(()),
            Expected::Identity(expected) => Err(refused(WrongIdentity {
                found: identity,
                expected: expected.to_string(),
            })),
            Expected::Replica { roles, id } => match (roles.role(&identity), id) {
                (Some(Role::Replica(None)), _) | (Some(Role::Replica(_)), None) => Ok(()),
                (Some(Role::Replica(found)), expected) if found == *expected => Ok(()),
                // A reader's certificate may have a host name, too.
                (Some(Role::Reader(_)) | None, None)
                    if !matches!(RoleMapping::builtin(&identity), Some(Role::Reader(_))) =>
                {
                    host_matches()
                }
                _ => Err(refused(WrongIdentity {
                    found: identity,
                    expected: match id {
                        Some(id) => format!("replica {id}"),
                        None => "a replica of the registry".to_owned(),
                    },
                })),
            },
        }
    }
}

/// The certificate is valid, but it belongs to another process.
#[derive(Debug, thiserror::Error)]
#[error("the certificate there belongs to {found}, not to {expected}")]
struct WrongIdentity {
    found: Identity,
    expected: String,
}

fn refused(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Verifies a certificate now. If a path has ended, and its grace period has not, verifies it as of
/// its last second.
fn with_grace<T>(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    max_grace: Duration,
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    path::check_count(intermediates).map_err(refused)?;

    verify(now).or_else(|error| {
        let grace = Certificate::parse(certificate).map_or(0, |parsed| parsed.grace(max_grace));
        let is_in_grace = |end: &UnixTime| *end < now && now.as_secs() < end.as_secs() + grace;
        let ends = path::ends(certificate, intermediates).into_iter();
        let mut verified = ends.filter(is_in_grace).map(&verify);
        // If no path was valid, the end is not the cause.
        match verified.next() {
            Some(Err(cause)) => verified.find(Result::is_ok).unwrap_or(Err(cause)),
            first => first.unwrap_or(Err(error)),
        }
    })
}

/// Verifies servers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) expected: Expected,
    pub(crate) max_grace: Duration,
    pub(crate) revoked: Revoked,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        with_grace(end_entity, intermediates, self.max_grace, now, |now| {
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(end_entity)?,
                &self.roots,
                intermediates,
                now,
                self.provider.signature_verification_algorithms.all,
            )
        })?;

        self.expected.check(end_entity, host)?;
        match Certificate::parse(end_entity) {
            Ok(server) if self.revoked.contains(&server.identity) => {
                Err(CertificateError::Revoked.into())
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Identities whose certificates are not accepted. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revoked(Arc<watch::Sender<HashSet<Identity>>>);

impl Revoked {
    pub(crate) fn set(&self, identities: HashSet<Identity>) {
        self.0.send_if_modified(|known| {
            let is_changed = *known != identities;
            *known = identities;
            is_changed
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<HashSet<Identity>> {
        self.0.subscribe()
    }

    pub(crate) fn contains(&self, identity: &Identity) -> bool {
        let identities = self.0.borrow();
        identities.contains(identity)
            || identity
                .names()
                .any(|name| identities.contains(&name.as_str().into()))
    }
}

/// How long a refused client is remembered. gRPC clients try again after two minutes at most.
const REFUSED_FOR: Duration = Duration::from_secs(180);

/// Maximum number of refused identities.
const REFUSED_MAX: usize = 1_000;

/// Clients whose certificate is refused because its grace period is over, each with the end of the
/// certificate in seconds since 1970, and the time of the last attempt. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expired(Arc<Mutex<HashMap<Identity, (u64, Instant)>>>);

impl Expired {
    fn add(&self, certificate: Certificate) {
        let mut refused = self.lock();
        refused.retain(|_, (_, at)| at.elapsed() < REFUSED_FOR);
        if refused.len() < REFUSED_MAX {
            refused.insert(
                certificate.identity,
                (certificate.not_after, Instant::now()),
            );
        }
    }

    /// This client has a valid certificate now, or the clock of this process was wrong.
    fn remove(&self, identity: &Identity) {
        self.lock().remove(identity);
    }

    /// The identities, each with the end of its certificate.
    pub(crate) fn recent(&self) -> Vec<(Identity, u64)> {
        self.lock()
            .iter()
            .filter(|(_, (_, at))| at.elapsed() < REFUSED_FOR)
            .map(|(identity, (not_after, _))| (identity.clone(), *not_after))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Identity, (u64, Instant)>> {
        self.0.lock()
    }
}

/// Verifies clients, with rustls' own verifier.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) max_grace: Duration,
    pub(crate) revoked: Revoked,
    pub(crate) expired: Expired,
    /// The result for a certificate that is valid, has expired or was revoked. It counts when the
    /// client has proven that it has the key: a stranger can send the certificate of another
    /// client.
    pub(crate) verified: OnceLock<Result<Certificate, Refusal>>,
    /// The identity, if the client is refused after that.
    pub(crate) refused: Arc<OnceLock<Identity>>,
}

/// Why a client is refused.
#[derive(Debug)]
pub(crate) struct Refusal {
    error: Error,
    /// Set if the certificate has only expired, or was revoked.
    certificate: Option<Certificate>,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self {
            error,
            certificate: None,
        }
    }
}

impl ClientVerifier {
    pub(crate) fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certificate, Refusal> {
        let verify = |now| {
            self.inner
                .verify_client_cert(end_entity, intermediates, now)
        };
        let verified = with_grace(end_entity, intermediates, self.max_grace, now, verify);
        let certificate = Certificate::parse(end_entity).map_err(refused);

        if let Err(error) = verified {
            let has_ended = matches!(
                error,
                Error::InvalidCertificate(CertificateError::ExpiredContext { .. })
            );
            let was_valid = has_ended
                && path::ends(end_entity, intermediates)
                    .into_iter()
                    .any(|end| end < now && verify(end).is_ok());
            let certificate = if was_valid { certificate.ok() } else { None };
            return Err(Refusal { error, certificate });
        }

        let certificate = certificate?;
        if self.revoked.contains(&certificate.identity) {
            Err(Refusal {
                error: CertificateError::Revoked.into(),
                certificate: Some(certificate),
            })
        } else {
            Ok(certificate)
        }
    }

    /// Must be called when the client has proven that it has the key. Fails if its certificate has
    /// expired or was revoked.
    fn check_proven(&self) -> Result<(), Error> {
        match self.verified.get() {
            Some(Ok(certificate)) => self.expired.remove(&certificate.identity),
            Some(Err(Refusal { error, certificate })) => {
                if let Some(certificate) = certificate {
                    self.refused.get_or_init(|| certificate.identity.clone());
                    if *error != CertificateError::Revoked.into() {
                        self.expired.add(certificate.clone());
                    }
                }
                return Err(error.clone());
            }
            None => {}
        }
        Ok(())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.verify(end_entity, intermediates, now) {
            Err(Refusal {
                error,
                certificate: None,
            }) => Err(error),
            verified => {
                self.verified.get_or_init(|| verified);
                Ok(ClientCertVerified::assertion())
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let verified = self
            .inner
            .verify_tls13_signature(message, certificate, signature)?;
        self.check_proven()?;
        Ok(verified)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
