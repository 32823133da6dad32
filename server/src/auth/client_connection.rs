//! A connected client's address, certificate and role.

mod proxy;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use trimtab_load::dependencies::Source;
use trimtab_load::service_load::UNIDENTIFIED_CALLERS;
use trimtab_registry::name::{CallerService, InstanceId, ServiceName};
use trimtab_registry::printable::sanitize_client_name;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::source::SourceName;
use trimtab_registry::text;
use trimtab_tls::certificate::CertificateChain;
use trimtab_tls::credentials::{self, CaId, LoadedCredentials};
use trimtab_tls::{Certificate, Credentials, Identity, Role, RoleMapping};

use crate::audit::{Audit, ClientRequest};
use crate::auth::access::{Access, Subject, allows, allows_before_expiry, issue_command};
use crate::auth::tls_settings::TlsSettings;

/// The label for replica-to-replica connections in [`ClientConnection::uses`].
pub(crate) const REPLICA: &str = "replica";

/// Window over which forced disconnects are spread, to avoid a reconnect storm.
const DISCONNECT_JITTER_SECS: u64 = 5;

/// Bounds on the maximum age of a connection whose client certificate is overdue for renewal.
/// Within these bounds, the maximum age is 1% of the certificate's lifetime.
const RECONNECT_SECS_MIN: u64 = 10;
const RECONNECT_SECS_MAX: u64 = 3_600;

/// Maximum number of callers and instances recorded as using a connection. The list is capped
/// because one process can register thousands of instances.
const USES_MAX: usize = 4;

/// A connected client and its authentication state, attached to every request as an extension.
#[derive(Debug)]
pub struct ClientConnection {
    pub address: SocketAddr,
    /// The client certificate, if one was presented.
    pub certificate: Option<Certificate>,
    /// The certificate chain, kept so that the client can be reverified when the trusted CAs
    /// change.
    chain: Option<CertificateChain>,
    /// The CA that `chain` was verified against during the handshake.
    ca: Option<CaId>,
    pub subject: Subject,
    /// Role mapping for proxied users. Only set if the client is a proxy.
    user_roles: Option<Box<RoleMapping>>,
    /// Whether this value represents the user behind a single proxied request.
    pub(crate) is_user: bool,
    /// The source name from the client's `source/NAME` role, if `--deployer-sources` lists that
    /// name.
    pub(crate) deployer_source: Option<SourceName>,
    /// When the connection was accepted. All times in this struct are Unix seconds.
    accepted_at: u64,
    /// When the client must reconnect, or `u64::MAX` for never.
    expires_at: AtomicU64,
    /// Records operator requests and denied requests.
    audit: Audit,
    /// Canceled when the client must reconnect, which ends its streams and moves new requests to a
    /// new connection.
    pub shutdown: CancellationToken,
    /// A description of the first request, reported while `uses` is empty.
    first_use: OnceLock<String>,
    /// The client library and version, taken from the first request.
    user_agent: OnceLock<String>,
    /// Callers and instances that use the connection.
    uses: Mutex<BTreeSet<String>>,
    /// See [`Self::served_certificate`].
    served_certificate: Mutex<Option<ServedCertificate>>,
}

/// A certificate that an instance presents to its callers.
#[derive(Clone, Debug)]
pub struct ServedCertificate {
    /// The instance, as `SERVICE/ID`.
    pub instance: String,
    /// When the certificate expires, in Unix seconds.
    pub expires_at: u64,
}

/// The result of an authorization check.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Decision {
    Allowed,
    Denied,
}

impl ClientConnection {
    /// Creates a plaintext client, which has every permission.
    pub fn plaintext(address: SocketAddr) -> ClientConnection {
        ClientConnection {
            address,
            certificate: None,
            chain: None,
            ca: None,
            subject: Subject::Plaintext,
            deployer_source: None,
            user_roles: None,
            is_user: false,
            accepted_at: credentials::now(),
            expires_at: AtomicU64::new(u64::MAX),
            audit: Audit::default(),
            shutdown: CancellationToken::new(),
            first_use: OnceLock::new(),
            user_agent: OnceLock::new(),
            uses: Mutex::default(),
            served_certificate: Mutex::default(),
        }
    }

    pub(crate) fn eureka_plaintext(address: SocketAddr, audit: Audit) -> ClientConnection {
        ClientConnection {
            subject: Subject::EurekaPlaintext,
            audit,
            ..ClientConnection::plaintext(address)
        }
    }

    pub fn over_tls(
        address: SocketAddr,
        certificate: Option<Certificate>,
        chain: Option<CertificateChain>,
        tls: &TlsSettings,
        audit: Audit,
    ) -> ClientConnection {
        let subject = match &certificate {
            None => Subject::Unauthenticated,
            Some(certificate) => match tls.roles.role(&certificate.identity) {
                Some(role) => Subject::Role(role),
                None => Subject::Unmapped,
            },
        };

        let expires_at = certificate
            .as_ref()
            .map(|certificate| connection_deadline(certificate, credentials::now(), tls.max_grace));
        let is_client_source =
            |source: &&SourceName| subject == Subject::Role(Role::Source(source.as_str().into()));

        ClientConnection {
            user_roles: matches!(subject, Subject::Role(Role::Proxy(_)))
                .then(|| Box::new(tls.roles.clone())),
            deployer_source: tls.deployer_sources.iter().find(is_client_source).cloned(),
            certificate,
            ca: chain
                .as_ref()
                .and_then(|chain| tls.credentials.current().issuing_ca(chain)),
            chain,
            subject,
            expires_at: AtomicU64::new(expires_at.unwrap_or(u64::MAX)),
            audit,
            ..ClientConnection::plaintext(address)
        }
    }

    /// Returns the client that the listener attached to a request.
    pub fn from_extensions(extensions: &http::Extensions) -> Result<Arc<ClientConnection>, Status> {
        extensions
            .get::<Arc<ClientConnection>>()
            .cloned()
            .ok_or_else(|| Status::internal("request is missing client connection information"))
    }

    /// Records the first product in the `User-Agent` header of the connection's first request.
    pub(crate) fn record_user_agent(&self, headers: &http::HeaderMap) {
        self.user_agent.get_or_init(|| {
            headers
                .get(http::header::USER_AGENT)
                .and_then(|value| value.to_str().ok()?.split_whitespace().next())
                .map(sanitize_client_name)
                .unwrap_or_default()
        });
    }

    /// Returns the client library and version, such as `trimtab-client/0.1.0`, or an empty string
    /// if none was reported.
    pub(crate) fn user_agent(&self) -> &str {
        self.user_agent.get().map_or("", String::as_str)
    }

    /// Records something that uses the connection, such as `caller web-1`.
    pub fn add_use(&self, name: impl FnOnce() -> String) {
        let mut uses = self.uses.lock();
        if uses.len() < USES_MAX {
            uses.insert(name());
        }
    }

    /// Returns the callers and instances using the connection, falling back to a description of the
    /// first request. The list is empty until a request arrives.
    pub fn uses(&self) -> Vec<String> {
        let uses = self.uses.lock();
        if uses.is_empty() {
            self.first_use.get().cloned().into_iter().collect()
        } else {
            uses.iter().cloned().collect()
        }
    }

    /// Appends the client's identity to an ID or name that the client chose. This prevents
    /// collisions when two identities choose the same name.
    pub fn qualified_id(&self, name: &str) -> String {
        self.append_identity(sanitize_client_name(name))
    }

    /// Like [`Self::qualified_id`], but for a validated ID that must not be truncated.
    pub fn append_identity(&self, name: String) -> String {
        match self.identity() {
            Some(identity) => format!("{name} of {identity}"),
            None if self.subject == Subject::Anonymous => format!("{name} without certificate"),
            None => name,
        }
    }

    /// Parses `claimed`, the release that a caller says it belongs to. If `claimed` is empty or
    /// invalid, returns the service named in the caller's certificate.
    pub fn part_of(&self, claimed: &str) -> Option<CallerService> {
        claimed.parse().ok().or_else(|| match &self.subject {
            Subject::Role(Role::Service(service)) => service.parse().ok(),
            _ => None,
        })
    }

    /// Returns the source to attribute this client's reported traffic to. With TLS, the source only
    /// counts as verified if the certificate belongs to the claimed service.
    pub fn source_of_requests(&self, claimed: &str) -> Source {
        let release = self.part_of(claimed);
        let is_verified = release.as_ref().is_some_and(|release| match &self.subject {
            Subject::Role(Role::Service(certified)) => **certified == *release.service.as_str(),
            subject => *subject == Subject::Plaintext,
        });
        Source {
            release,
            is_verified,
        }
    }

    /// Returns the name under which canary analysis tracks this client's load reports: its identity
    /// or, without TLS, the service in `source`.
    pub fn caller_name<'a>(&'a self, source: &'a Source) -> &'a str {
        match (self.identity(), &source.release) {
            (Some(identity), _) => identity.as_str(),
            (None, Some(release)) if source.is_verified => release.service.as_str(),
            (None, _) => UNIDENTIFIED_CALLERS,
        }
    }

    /// Returns whether the client is a gateway, which may report traffic for the Pods behind it.
    /// All plaintext clients count as gateways.
    pub fn is_gateway(&self) -> bool {
        match &self.subject {
            Subject::Role(Role::Reader(Some(name))) => name.starts_with("gateway."),
            subject => *subject == Subject::Plaintext,
        }
    }

    pub fn identity(&self) -> Option<&Identity> {
        Some(&self.certificate.as_ref()?.identity)
    }

    /// Returns whether the client authenticated as an operator, deployer or replica. These roles
    /// are needed to fix outages, so their requests must be admitted under overload.
    pub fn is_privileged(&self) -> bool {
        matches!(
            self.subject,
            Subject::Role(Role::Operator(_) | Role::Deployer(_) | Role::Replica(_))
        )
    }

    /// Returns whether the client is known to be unprivileged. This is false for plaintext clients,
    /// which could be operators or replicas.
    pub fn is_tenant(&self) -> bool {
        !self.is_privileged() && self.subject != Subject::Plaintext
    }

    /// Returns whether the client authenticated as a replica.
    pub fn is_replica(&self) -> bool {
        matches!(self.subject, Subject::Role(Role::Replica(_)))
    }

    /// Returns the identity to record in the history, which is empty if the client has no
    /// certificate.
    ///
    /// # Errors
    ///
    /// Returns `INVALID_ARGUMENT` if the identity is too long or contains control characters.
    pub fn authenticated_identity(&self) -> Result<text::Identity, Status> {
        let identity = self.identity().map_or("", Identity::as_str);
        text::Identity::parse(identity).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    pub fn is_revoked(&self, credentials: &Credentials) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| credentials.rejects(certificate))
    }

    /// Returns when the client must reconnect, in Unix seconds, or `u64::MAX` for never.
    pub fn expires_at(&self) -> u64 {
        self.expires_at.load(Ordering::Relaxed)
    }

    /// Returns whether `loaded` would accept the client's certificate on a new connection.
    pub fn is_accepted_by(&self, loaded: &LoadedCredentials) -> bool {
        self.chain
            .as_ref()
            .is_none_or(|chain| loaded.accepts(chain))
    }

    /// Forces the client to reconnect within a few seconds.
    pub fn schedule_disconnect(&self) {
        let deadline = credentials::now() + rand::random_range(0..=DISCONNECT_JITTER_SECS);
        self.expires_at.fetch_min(deadline, Ordering::Relaxed);
    }

    /// Returns whether the client's certificate has expired. Some requests are still allowed during
    /// a grace period.
    pub fn is_expired(&self) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| certificate.not_after < credentials::now())
    }

    /// Returns the certificate that one of the client's instances serves, if it's due for renewal.
    pub fn served_certificate(&self) -> Option<ServedCertificate> {
        self.served_certificate.lock().clone()
    }

    pub fn set_served_certificate(&self, served_certificate: Option<ServedCertificate>) {
        *self.served_certificate.lock() = served_certificate;
    }

    /// Returns whether the client's certificate was already due for renewal when the client
    /// connected. If so, the client has no newer certificate to present.
    pub fn is_renewal_due(&self) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| self.accepted_at >= certificate.renewal_due())
    }

    /// Returns the expiry time of the CA that issued the client's certificate. Returns `None`
    /// unless that CA is being retired and expires before the certificate does.
    pub fn retiring_ca_expiry(&self, loaded: &LoadedCredentials) -> Option<u64> {
        let expiry = loaded.retiring_ca_expiry(self.ca.as_ref()?)?;
        (expiry < self.certificate.as_ref()?.not_after).then_some(expiry)
    }

    /// Checks that the client has the given permission.
    ///
    /// `request` is the method name, and `action` describes it to the user, for example as the CLI
    /// command that sends it.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` with the client's identity and a suggested fix.
    pub fn require(&self, access: Access, request: &str, action: &str) -> Result<(), Status> {
        self.first_use.get_or_init(|| match access {
            Access::Replicate => REPLICA.to_owned(),
            _ => format!("request {request}"),
        });

        let is_expired = self.is_expired();
        let is_granted = self.is_granted_to_source(access);
        if allows(&self.subject, access, is_expired) || (is_granted && !is_expired) {
            if matches!(access, Access::Deploy | Access::Backup | Access::Operate) {
                self.audit_request(request, None, Decision::Allowed);
            }
            return Ok(());
        }

        // The client may have been issued the right certificate since it connected. Force a
        // reconnect, because a new certificate can only be presented on a new connection.
        if self.subject == Subject::Unmapped || access == Access::Replicate {
            self.schedule_disconnect();
        }

        let reason = self.denial_reason(access, is_expired);
        Err(self.deny(
            request,
            None,
            format!("permission denied for {request} ({action}): {reason}"),
        ))
    }

    /// Returns whether `--deployer-sources` grants the client this permission.
    fn is_granted_to_source(&self, access: Access) -> bool {
        access == Access::Deploy && self.deployer_source.is_some()
    }

    /// Explains why [`Self::require`] denied a request.
    fn denial_reason(&self, access: Access, is_expired: bool) -> String {
        let name = self.name();
        let needed = access.required_role();
        let is_allowed_before_expiry =
            self.is_granted_to_source(access) || allows_before_expiry(&self.subject, access);

        match &self.subject {
            Subject::Role(Role::Proxy(_)) => format!(
                "{name} is a proxy and can only send HTTP requests with exactly one valid \
                 trimtab-user header"
            ),
            _ if is_expired && self.is_user => {
                format!("the proxy certificate for {name} has expired")
            }
            Subject::Role(role) if is_expired && is_allowed_before_expiry => format!(
                "the certificate for {name} has expired. To issue a new one: {}",
                issue_command(role)
            ),
            Subject::Role(Role::Source(source)) if access == Access::Deploy => format!(
                "{name} has the role source/{source}, but {needed} is required. For Argo \
                 Rollouts, start the replicas with --deployer-sources {source}"
            ),
            Subject::Role(role) => format!(
                "{name} has the role {role}, but {needed} is required. {}",
                self.denial_hint()
            ),
            Subject::Unmapped => {
                format!("{name} has no role. To assign one, start the replicas with --role-mapping")
            }
            _ => "a client certificate is required. For browser access, run `trimtab console`"
                .to_owned(),
        }
    }

    /// Checks that the client may register instances of `service`.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if the certificate belongs to a different service.
    pub fn require_service(&self, service: &ServiceName) -> Result<(), Status> {
        match &self.subject {
            Subject::Role(Role::Service(certified)) if **certified != *service.as_str() => {
                let message = format!(
                    "{} can only register instances of {certified}, not {service}. Set \
                     TRIMTAB_TLS to a different certificate directory",
                    self.name()
                );
                Err(self.deny("Registration", Some(service.as_str()), message))
            }
            _ => Ok(()),
        }
    }

    /// Returns the services that the client may deploy, or `None` if it isn't a deployer.
    pub fn deployed_services(&self) -> Option<&[Arc<str>]> {
        match &self.subject {
            Subject::Role(Role::Deployer(services)) => Some(services),
            _ => None,
        }
    }

    /// Checks that a deployer may change `service`.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED`, with `reason` appended to the service name, if the deployer's
    /// role doesn't cover `service`.
    pub fn require_deployer_of(&self, service: &ServiceName, reason: &str) -> Result<(), Status> {
        match self.deployed_services() {
            Some(allowed) if !allowed.iter().any(|name| **name == *service.as_str()) => {
                let message = format!(
                    "{} can only change {}, not {service}{reason}. {}",
                    self.name(),
                    allowed.join(", "),
                    self.denial_hint()
                );
                Err(self.deny("Change", Some(service.as_str()), message))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the client may sync instances for `source`.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if the certificate belongs to a different source.
    pub fn require_source(&self, source: &str) -> Result<(), Status> {
        match &self.subject {
            Subject::Role(Role::Source(certified)) if **certified != *source => {
                let message = format!(
                    "{} can only sync instances for source {certified}, not {}. Set TRIMTAB_TLS \
                     to a different certificate directory",
                    self.name(),
                    sanitize_client_name(source)
                );
                Err(self.deny("Sync", None, message))
            }
            _ => Ok(()),
        }
    }

    /// Returns the error for an attempt to add or modify an instance with an expired certificate.
    pub fn deny_instance_change(&self, service: &ServiceName, instance: &InstanceId) -> Status {
        let name = self.name();
        let renew = match &self.subject {
            Subject::Role(role) => format!(": {}", issue_command(role)),
            _ => String::new(),
        };
        let message = format!(
            "cannot add or modify instance {instance} of {service}: the certificate for {name} \
             has expired and can only renew existing registrations. Replace tls.crt and tls.key \
             in the --tls or TRIMTAB_TLS directory{renew}"
        );
        self.deny("Registration", Some(service.as_str()), message)
    }

    /// Returns the identity that callers should expect from a TLS-serving instance of `service`.
    ///
    /// The identity comes from the instance's own connection, so it can't be spoofed.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if the client doesn't have a service role.
    pub fn instance_identity(&self, service: &str) -> Result<&Identity, Status> {
        match (&self.subject, self.identity()) {
            (Subject::Role(Role::Service(_)), Some(identity)) => Ok(identity),
            _ => Err(Status::permission_denied(format!(
                "{} cannot register an instance that serves TLS, because callers expect an \
                 instance to present the identity that registered it. Use the instance's own \
                 certificate: trimtab cert issue service/{service} --out DIR",
                self.name()
            ))),
        }
    }

    /// Checks that the client may act as replica `id`.
    ///
    /// # Errors
    ///
    /// Returns `PERMISSION_DENIED` if the certificate belongs to a different replica.
    pub fn require_replica(&self, id: ReplicaId) -> Result<(), Status> {
        match self.subject {
            Subject::Role(Role::Replica(Some(certified))) if certified != id.0 => {
                // Force a reconnect in case the client has since been given the right certificate.
                self.schedule_disconnect();
                let message = format!(
                    "{} is not allowed to send messages as replica {id}",
                    self.name()
                );
                Err(self.deny("Peer", None, message))
            }
            _ => Ok(()),
        }
    }

    /// Returns a hint on how to get the required role.
    fn denial_hint(&self) -> &'static str {
        if self.is_user {
            "Ask to be added to a group with the required role"
        } else {
            "Set TRIMTAB_TLS to a different certificate directory"
        }
    }

    /// Records a denial in the audit log and returns `PERMISSION_DENIED`.
    pub(crate) fn deny(&self, request: &str, service: Option<&str>, message: String) -> Status {
        self.audit_request(request, service, Decision::Denied);
        Status::permission_denied(message)
    }

    fn audit_request(&self, request: &str, service: Option<&str>, decision: Decision) {
        self.audit.log_request(|| ClientRequest {
            identity: self.identity().map_or("", Identity::as_str).to_owned(),
            is_denied: decision == Decision::Denied,
            request: request.to_owned(),
            service: service.map(str::to_owned),
            address: self.address,
        });
    }

    /// Returns the client's address, prefixed with its identity if it has one.
    pub fn name_and_address(&self) -> String {
        match self.identity() {
            Some(identity) => format!("{identity} at {}", self.address),
            None => self.address.to_string(),
        }
    }

    /// Returns the client's identity, falling back to its address.
    pub fn name(&self) -> String {
        match self.identity() {
            Some(identity) => identity.to_string(),
            None => self.address.to_string(),
        }
    }
}

/// Returns when a new connection should be recycled, in Unix seconds.
///
/// Reconnecting makes the client present its renewed certificate, if it has one. The deadline is
/// jittered to avoid a reconnect storm.
fn connection_deadline(certificate: &Certificate, now: u64, max_grace: Duration) -> u64 {
    let due = certificate.renewal_due();
    if now < due {
        return rand::random_range(due..=due + (certificate.not_after - due) / 4);
    }

    // The certificate is already due for renewal. Keep the connection short-lived so that a
    // replacement is picked up quickly.
    let max_age = (certificate.lifetime() / 100).clamp(RECONNECT_SECS_MIN, RECONNECT_SECS_MAX);
    let expires_at = now + rand::random_range(max_age / 2..=max_age);
    certificate.grace_expires_at(max_grace).min(expires_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn client_reconnects_until_its_certificate_is_renewed() {
        let certificate = Certificate {
            identity: "spiffe://trimtab/service/cart".into(),
            not_before: 0,
            not_after: 100 * DAY,
            issued_at: 0,
        };
        let expires_after = |day: u64| {
            let now = day * DAY;
            connection_deadline(&certificate, now, Duration::from_secs(DAY)) - now
        };
        assert!((70 * DAY..78 * DAY).contains(&expires_after(0)));
        for day in [80, 100] {
            assert!((RECONNECT_SECS_MAX / 2..=RECONNECT_SECS_MAX).contains(&expires_after(day)));
        }
        assert_eq!(expires_after(101), 0, "the grace period is over");
    }

    #[test]
    fn anonymous_client_cannot_spoof_a_qualified_id() {
        let mut client = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        assert_eq!(client.qualified_id("shop-7"), "shop-7");
        client.subject = Subject::Anonymous;
        let name = client.qualified_id("shop-7 of spiffe://trimtab/service/shop");
        let expected = "shop-7_of_spiffe://trimtab/service/shop without certificate";
        assert_eq!(name, expected);
    }
}
