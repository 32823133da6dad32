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
    /// The server is a replica of the registry. `id` is the number of the replica, if the client
    /// knows it.
    ///
    /// If `id` is not known, a certificate that is valid for the host name is accepted too, unless
    /// it was issued for a reader or has a role with more rights than a reader.
    Replica { roles: RoleMapping, id: Option<u64> },
    /// The server has exactly this identity.
    Identity(Identity),
    /// The certificate is valid for the host name that the client connects to.
    HostName,
}

impl Expected {
    /// Checks that `certificate` belongs to the expected server. The caller verifies its signature.
    fn check(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
        let check_host = || verify_server_name(&ParsedCertificate::try_from(certificate)?, host);
        let identity = match Certificate::parse(certificate) {
            Ok(parsed) => parsed.identity,
            // A certificate needs no identity to prove a host name, which may be an IP address.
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
                        None => "a replica of the registry".to_owned(),
                    },
                })),
            },
        }
    }
}

/// What follows from the identity of a server that must be a replica.
enum ReplicaVerdict {
    /// The identity is that of the expected replica.
    Accept,
    /// The identity does not decide. The certificate must be valid for the host name.
    CheckHostName,
    /// The server is refused, whatever host names its certificate has.
    Reject,
}

/// Decides whether a server with `identity` may be the replica `expected_id`, or any replica if
/// `expected_id` is `None`.
fn check_replica(
    identity: &Identity,
    roles: &RoleMapping,
    expected_id: Option<u64>,
) -> ReplicaVerdict {
    match roles.role(identity) {
        // All replicas share this identity, so there is no number to compare.
        Some(Role::Replica(None)) => ReplicaVerdict::Accept,

        Some(Role::Replica(Some(id))) => {
            if expected_id.is_none() || expected_id == Some(id) {
                ReplicaVerdict::Accept
            } else {
                ReplicaVerdict::Reject
            }
        }

        // An identity that `roles` does not know is a reader in the trust domain of this process,
        // and has no role outside of it. Such an identity may still be that of a replica.
        Some(Role::Reader(None)) | None => {
            // A certificate that was issued for a reader is refused. It may have a host name too,
            // and its owner could then pose as the registry.
            if matches!(RoleMapping::builtin(identity), Some(Role::Reader(_))) {
                return ReplicaVerdict::Reject;
            }
            // A host name does not prove the number of a replica.
            if expected_id.is_some() {
                return ReplicaVerdict::Reject;
            }
            ReplicaVerdict::CheckHostName
        }

        // Services, operators, named readers and all other roles are known not to be replicas.
        Some(_) => ReplicaVerdict::Reject,
    }
}

/// The certificate is valid, but it belongs to another process.
#[derive(Debug, thiserror::Error)]
#[error("the certificate there belongs to {found}, not to {expected}")]
struct WrongIdentity {
    found: Identity,
    expected: String,
}

/// Wraps a reason to refuse a certificate for which rustls has no error of its own.
fn certificate_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Verifies a certificate, and accepts an expired one during its grace period.
///
/// `verify` checks the certificate as of a given time, and is first called with `now`. If that
/// fails, it is called with the last valid second of each path to a CA that has expired within the
/// grace period. So the grace period excuses the expiry, and no other fault.
fn with_grace<T>(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    max_grace: Duration,
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    path::check_count(intermediates).map_err(certificate_error)?;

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

    // If the certificate was not valid before it expired either, the expiry is not why it is
    // refused. The first error from before the expiry names the real fault.
    Err(error_before_expiry.unwrap_or(error_now))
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

        // A certificate without an identity gets here only with `Expected::HostName`. It cannot be
        // revoked, because a revocation names an identity.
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

/// Identities whose certificates are not accepted. Clones share the set.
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

    /// Whether the whole identity is revoked, or one of its DNS names.
    pub(crate) fn contains(&self, identity: &Identity) -> bool {
        let identities = self.0.borrow();
        identities.contains(identity)
            || identity
                .names()
                .any(|name| identities.contains(&name.as_str().into()))
    }
}

/// How long a client with an expired certificate is remembered after its last attempt. gRPC clients
/// try again after two minutes at most.
const EXPIRED_RETENTION: Duration = Duration::from_secs(180);

/// The maximum number of clients with an expired certificate that are remembered.
const EXPIRED_CLIENTS_MAX: usize = 1_000;

/// The clients that were refused because the grace period of their certificate is over. Clones
/// share the map.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpiredClients(Arc<Mutex<HashMap<Identity, ExpiredClient>>>);

#[derive(Debug)]
struct ExpiredClient {
    /// The expiry of the client's certificate, in seconds since 1970.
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

    /// Forgets a client that was accepted. Either it has a new certificate, or the clock of this
    /// process was wrong.
    fn remove(&self, identity: &Identity) {
        self.lock().remove(identity);
    }

    /// The clients that tried to connect recently, each with the expiry of its certificate.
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

/// Verifies the client of one connection, with rustls' own verifier.
///
/// rustls calls it in two steps:
///
/// 1. `verify_client_cert` gets the certificate. A certificate is public, so a stranger can send
///    that of another client.
/// 2. `verify_tls13_signature` gets the proof that the client has the key of the certificate.
///
/// A client whose certificate has expired or was revoked is refused in the second step, because the
/// refusal is recorded under its identity. In the first step, a stranger could cause such a record.
/// A certificate with any other fault is refused in the first step.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) max_grace: Duration,
    pub(crate) revoked: Revoked,
    pub(crate) expired: ExpiredClients,
    /// The result of the first step, which the second step enforces.
    pub(crate) verdict: OnceLock<Result<Certificate, Rejection>>,
    /// Receives the identity of a client that has proven its key, but whose certificate has expired
    /// or was revoked.
    pub(crate) rejected_identity: Arc<OnceLock<Identity>>,
}

/// Why a client is refused.
#[derive(Debug)]
pub(crate) struct Rejection {
    error: Error,
    /// The certificate, if its only fault is that it has expired or was revoked.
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
    /// Checks the path of a certificate to a CA, its validity and its revocation. Records nothing.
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
        let verified = with_grace(end_entity, intermediates, self.max_grace, now, verify_at);
        let certificate = Certificate::parse(end_entity).map_err(certificate_error);

        if let Err(error) = verified {
            // An error about the expiry can hide other faults, such as an unknown CA. The identity
            // in the certificate is believed only if the certificate was valid before it expired.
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
        if self.revoked.contains(&certificate.identity) {
            Err(Rejection {
                error: CertificateError::Revoked.into(),
                certificate: Some(certificate),
            })
        } else {
            Ok(certificate)
        }
    }

    /// Fails if the certificate has expired or was revoked, and records that. It must be called
    /// when the client has proven that it has the key: nothing else refuses such a certificate.
    fn enforce_verdict(&self) -> Result<(), Error> {
        match self.verdict.get() {
            Some(Ok(certificate)) => {
                self.expired.remove(&certificate.identity);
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

        // The list of expired clients shows who needs a new certificate. A revoked client does not.
        if rejection.error != CertificateError::Revoked.into() {
            self.expired.add(certificate.clone());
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
            // The certificate is valid, or it has expired or was revoked. `Ok` does not admit the
            // client yet. It lets the handshake go on to `verify_tls13_signature`, which refuses an
            // expired or revoked certificate once the client has proven that it has the key.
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
        // This is never called, because `LoadedCredentials::server_config` allows only TLS 1.3. To allow TLS
        // 1.2, call `enforce_verdict` here too, or expired and revoked certificates are accepted.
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
