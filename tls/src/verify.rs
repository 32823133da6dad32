//! Peer certificate verification, including revocation and a grace period for expired certificates.

use std::collections::HashMap;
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
use crate::revocations::Revocations;
use crate::roles::{Role, RoleMapping};

/// The identity that a client requires from a server.
#[derive(Clone, Debug)]
pub enum Expected {
    /// The server must be a registry replica, with this `id` if one is given.
    ///
    /// Without an `id`, a certificate that matches the hostname is also accepted, unless it's known
    /// to belong to another role.
    Replica { roles: RoleMapping, id: Option<u64> },
    /// The server must have exactly this identity.
    Identity(Identity),
    /// The certificate must match the hostname that the client connects to.
    HostName,
}

impl Expected {
    /// Checks that `certificate` belongs to the expected server, without verifying its signature.
    fn check(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
        let check_host = || verify_server_name(&ParsedCertificate::try_from(certificate)?, host);
        let identity = match Certificate::parse(certificate) {
            Ok(parsed) => parsed.identity,
            // A certificate with only IP addresses has no identity, but can still match the host.
            Err(_) if matches!(self, Expected::HostName) => return check_host(),
            Err(error) => return Err(certificate_error(error)),
        };

        match self {
            Expected::HostName => check_host(),
            Expected::Identity(expected) if identity == *expected => Ok(()),
            Expected::Identity(expected) => Err(certificate_error(WrongIdentity {
                found: identity,
                expected: expected.to_string(),
            })),
            Expected::Replica { roles, id } => match check_replica(&identity, roles, *id) {
                ReplicaVerdict::Accept => Ok(()),
                ReplicaVerdict::CheckHostName => check_host(),
                ReplicaVerdict::Reject => Err(certificate_error(WrongIdentity {
                    found: identity,
                    expected: match id {
                        Some(id) => format!("replica {id}"),
                        None => "a registry replica".to_owned(),
                    },
                })),
            },
        }
    }
}

/// The result of checking whether a server's identity belongs to a replica.
enum ReplicaVerdict {
    /// The identity belongs to the expected replica.
    Accept,
    /// The identity is inconclusive, so fall back to hostname verification.
    CheckHostName,
    /// Reject the server, even if its certificate matches the hostname.
    Reject,
}

/// Checks whether `identity` belongs to replica `expected_id`, or to any replica if that's `None`.
fn check_replica(
    identity: &Identity,
    roles: &RoleMapping,
    expected_id: Option<u64>,
) -> ReplicaVerdict {
    match roles.role(identity) {
        // All replicas share this identity, so there is no ID to compare.
        Some(Role::Replica(None)) => ReplicaVerdict::Accept,

        Some(Role::Replica(Some(id))) => {
            if expected_id.is_none() || expected_id == Some(id) {
                ReplicaVerdict::Accept
            } else {
                ReplicaVerdict::Reject
            }
        }

        // The server may be a replica whose identity our role mappings don't cover. Such an
        // identity defaults to reader inside our trust domain, and has no role outside it.
        Some(Role::Reader(None)) | None => {
            // A certificate issued specifically for a reader can include hostnames, but must not be
            // able to impersonate the registry.
            if matches!(RoleMapping::builtin(identity), Some(Role::Reader(_))) {
                return ReplicaVerdict::Reject;
            }
            // A hostname can't establish a specific replica ID.
            if expected_id.is_some() {
                return ReplicaVerdict::Reject;
            }
            ReplicaVerdict::CheckHostName
        }

        // Services, operators, named readers and all other roles are known not to be replicas.
        Some(_) => ReplicaVerdict::Reject,
    }
}

/// The certificate is valid but has an unexpected identity.
#[derive(Debug, thiserror::Error)]
#[error("the server's certificate belongs to {found}, not to {expected}")]
struct WrongIdentity {
    found: Identity,
    expected: String,
}

/// Wraps a custom certificate error for rustls.
fn certificate_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Verifies a certificate, accepting an expired one during its grace period.
///
/// `verify` checks the certificate as of a given time, and is first called with `now`. If that
/// fails, each certification path still in its grace period is checked as of its last valid second.
/// This waives the expiry while enforcing every other check.
fn verify_with_grace<T>(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    max_grace: Duration,
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    path::check_intermediate_count(intermediates).map_err(certificate_error)?;

    let error_now = match verify(now) {
        Ok(verified) => return Ok(verified),
        Err(error) => error,
    };

    // A certificate that cannot be parsed has no grace period.
    let grace_seconds = Certificate::parse(certificate).map_or(0, |parsed| parsed.grace(max_grace));

    let mut error_before_expiry = None;
    for expiry in path::expiries(certificate, intermediates) {
        let is_in_grace = expiry < now && now.as_secs() < expiry.as_secs() + grace_seconds;
        if !is_in_grace {
            continue;
        }

        match verify(expiry) {
            Ok(verified) => return Ok(verified),
            Err(error) if error_before_expiry.is_none() => error_before_expiry = Some(error),
            Err(_) => {}
        }
    }

    // If verification also failed at a time before the certificate expired, return that error. It
    // shows the real reason for the rejection.
    Err(error_before_expiry.unwrap_or(error_now))
}

/// Verifies a server's certificate chain, identity and revocation status.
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
        verify_with_grace(end_entity, intermediates, self.max_grace, now, |now| {
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(end_entity)?,
                &self.roots,
                intermediates,
                now,
                self.provider.signature_verification_algorithms.all,
            )
        })?;

        self.expected.check(end_entity, host)?;

        // Reject the server if its identity has been revoked. A certificate with no identity fails
        // to parse and is accepted, since there's nothing to revoke. Only `Expected::HostName` lets
        // such a certificate get this far.
        match Certificate::parse(end_entity) {
            Ok(server) if self.revoked.rejects(&server) => Err(CertificateError::Revoked.into()),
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

/// The revocation list, shared between clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revoked(Arc<watch::Sender<Revocations>>);

impl Revoked {
    pub(crate) fn set(&self, revocations: Revocations) {
        self.0.send_if_modified(|current| {
            let is_changed = *current != revocations;
            *current = revocations;
            is_changed
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Revocations> {
        self.0.subscribe()
    }

    pub(crate) fn contains(&self, identity: &Identity) -> bool {
        self.0.borrow().contains(identity)
    }

    pub(crate) fn rejects(&self, certificate: &Certificate) -> bool {
        self.0.borrow().rejects(certificate)
    }
}

/// How long to track an expired client after its last attempt. This exceeds gRPC's maximum
/// reconnect backoff of two minutes.
const EXPIRED_RETENTION: Duration = Duration::from_secs(180);

/// Maximum number of expired clients to track.
const EXPIRED_CLIENTS_MAX: usize = 1_000;

/// Clients that were rejected because their grace period has ended. Shared between clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpiredClients(Arc<Mutex<HashMap<Identity, ExpiredClient>>>);

#[derive(Debug)]
struct ExpiredClient {
    /// When the client's certificate expired, in Unix seconds.
    not_after: u64,
    /// When the client last tried to connect.
    last_attempt: Instant,
}

impl ExpiredClient {
    fn is_recent(&self) -> bool {
        self.last_attempt.elapsed() < EXPIRED_RETENTION
    }
}

impl ExpiredClients {
    fn add(&self, certificate: Certificate) {
        let mut clients = self.lock();
        clients.retain(|_, client| client.is_recent());

        if clients.len() < EXPIRED_CLIENTS_MAX {
            let client = ExpiredClient {
                not_after: certificate.not_after,
                last_attempt: Instant::now(),
            };
            clients.insert(certificate.identity, client);
        }
    }

    /// Stops tracking a client that connected successfully, after a renewal or a clock correction.
    fn remove(&self, identity: &Identity) {
        self.lock().remove(identity);
    }

    /// Returns the recently rejected clients and their certificate expiry times.
    pub(crate) fn recent(&self) -> Vec<(Identity, u64)> {
        self.lock()
            .iter()
            .filter(|(_, client)| client.is_recent())
            .map(|(identity, client)| (identity.clone(), client.not_after))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Identity, ExpiredClient>> {
        self.0.lock()
    }
}

/// A per-connection client verifier that wraps rustls's own.
///
/// rustls verifies a client in two steps:
///
/// 1. `verify_client_cert` checks the certificate, which is public and could be sent by anyone.
/// 2. `verify_tls13_signature` checks that the client holds the private key.
///
/// Rejections for expiry or revocation are recorded against the client's identity, so they're
/// deferred to step 2, where they can't be forged. All other problems are rejected in step 1.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) max_grace: Duration,
    pub(crate) revoked: Revoked,
    pub(crate) expired_clients: ExpiredClients,
    /// The result of the certificate check, enforced after the signature check.
    pub(crate) verdict: OnceLock<Result<Certificate, Rejection>>,
    /// Set to the client's identity if it holds the key to an expired or revoked certificate.
    pub(crate) rejected_identity: Arc<OnceLock<Identity>>,
}

/// The reason a client was rejected.
#[derive(Debug)]
pub(crate) struct Rejection {
    error: Error,
    /// The certificate, if it's expired or revoked but otherwise valid.
    certificate: Option<Certificate>,
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        Self {
            error,
            certificate: None,
        }
    }
}

impl ClientVerifier {
    /// Checks a certificate's chain, dates and revocation status without recording the result.
    pub(crate) fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certificate, Rejection> {
        let verify_at = |time| {
            self.inner
                .verify_client_cert(end_entity, intermediates, time)
        };
        let verified = verify_with_grace(end_entity, intermediates, self.max_grace, now, verify_at);
        let certificate = Certificate::parse(end_entity).map_err(certificate_error);

        if let Err(error) = verified {
            // An expiry error can mask other problems, such as an unknown CA. Only trust the
            // identity if the certificate was valid before it expired.
            let has_expired = matches!(
                error,
                Error::InvalidCertificate(CertificateError::ExpiredContext { .. })
            );
            let was_valid = has_expired
                && path::expiries(end_entity, intermediates)
                    .into_iter()
                    .any(|expiry| expiry < now && verify_at(expiry).is_ok());
            let certificate = if was_valid { certificate.ok() } else { None };
            return Err(Rejection { error, certificate });
        }

        let certificate = certificate?;
        if self.revoked.rejects(&certificate) {
            Err(Rejection {
                error: CertificateError::Revoked.into(),
                certificate: Some(certificate),
            })
        } else {
            Ok(certificate)
        }
    }

    /// Rejects and records an expired or revoked certificate.
    ///
    /// Call this once the client's signature has been verified. The call is required, because
    /// nothing else rejects these certificates.
    fn enforce_verdict(&self) -> Result<(), Error> {
        match self.verdict.get() {
            Some(Ok(certificate)) => {
                self.expired_clients.remove(&certificate.identity);
                Ok(())
            }
            Some(Err(rejection)) => {
                self.record_rejection(rejection);
                Err(rejection.error.clone())
            }
            // rustls checks a signature only after `verify_client_cert` has stored a verdict.
            None => Ok(()),
        }
    }

    fn record_rejection(&self, rejection: &Rejection) {
        let Some(certificate) = &rejection.certificate else {
            return;
        };
        self.rejected_identity
            .get_or_init(|| certificate.identity.clone());

        // `expired_clients` lists the clients that need a renewed certificate, so leave out revoked
        // clients.
        if rejection.error != CertificateError::Revoked.into() {
            self.expired_clients.add(certificate.clone());
        }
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
            Err(Rejection {
                error,
                certificate: None,
            }) => Err(error),
            // Returning `Ok` doesn't admit the client yet. If the certificate is expired or
            // revoked, `verify_tls13_signature` rejects it after confirming that the client holds
            // the key.
            verdict => {
                self.verdict.get_or_init(|| verdict);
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
        // Unreachable, because `LoadedCredentials::server_config` only allows TLS 1.3. If you
        // enable TLS 1.2, call `enforce_verdict` here too, or expired and revoked certificates will
        // be accepted.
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
        self.enforce_verdict()?;
        Ok(verified)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
