//! The client of one connection: its address, its certificate and its role.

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
use trimtab_registry::name::{CallerService, InstanceId, ServiceName};
use trimtab_registry::printable::sanitize_client_name;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::source::SourceName;
use trimtab_registry::text;
use trimtab_tls::certificate::CertificateChain;
use trimtab_tls::credentials::{self, CaId, LoadedCredentials};
use trimtab_tls::{Certificate, Credentials, Identity, Role, RoleMapping};

use crate::audit::{Audit, ClientRequest};
use crate::auth::access::{Access, Subject, allows, issue_command};
use crate::auth::tls_settings::TlsSettings;

/// The name under which a connection between replicas is listed in [`ClientConnection::uses`].
pub(crate) const REPLICA: &str = "replica";

/// The period over which clients that must leave their connections are spread, in seconds. So they
/// do not all connect again at once.
const DISCONNECT_JITTER_SECS: u64 = 5;

/// How long a client that still uses an old certificate keeps a connection at most, in seconds: a
/// hundredth of the lifetime, within these bounds.
const RECONNECT_SECS_MIN: u64 = 10;
const RECONNECT_SECS_MAX: u64 = 3_600;

/// Maximum number of uses that are kept. A process can register thousands of instances.
const USES_MAX: usize = 4;

/// The client of a connection, and what it has proven. Each request has it as an extension.
#[derive(Debug)]
pub struct ClientConnection {
    pub address: SocketAddr,
    /// The certificate of the client. `None` if the client sent none, or uses no TLS.
    pub certificate: Option<Certificate>,
    /// The chain of `certificate`. It is kept to verify the client again when the CAs change.
    chain: Option<CertificateChain>,
    /// The CA that `chain` led to when the client connected.
    ca: Option<CaId>,
    pub subject: Subject,
    /// Finds the roles of the users behind a proxy. `None` if the client is no proxy.
    user_roles: Option<Box<RoleMapping>>,
    /// Whether this is a user behind a proxy, for one request.
    pub(crate) is_user: bool,
    /// The source of the client, if that source is one of `--deployer-sources`.
    pub(crate) deployer_source: Option<SourceName>,
    /// When the connection was accepted. All times here are in seconds since 1970.
    accepted_at: u64,
    /// When the client must leave the connection. `u64::MAX`: no limit.
    expires_at: AtomicU64,
    /// Records refused requests.
    audit: Audit,
    /// Cancelled when the client must leave: its streams end, and it opens another connection for
    /// new requests.
    pub shutdown: CancellationToken,
    /// Describes the first request. It stands in for `uses` while that is empty.
    first_use: OnceLock<String>,
    /// The client library and version, taken from the first request.
    user_agent: OnceLock<String>,
    /// Callers and instances that use the connection.
    uses: Mutex<BTreeSet<String>>,
    /// An instance of the client that serves a certificate that is due for renewal, and the end of
    /// that certificate.
    served: Mutex<Option<(String, u64)>>,
}

impl ClientConnection {
    /// A connection without TLS. Its client may do everything.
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
            served: Mutex::default(),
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
            None if tls.allow_anonymous => Subject::Anonymous,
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

    /// The client that sent a request. Each listener adds it.
    pub fn from_extensions(extensions: &http::Extensions) -> Result<Arc<ClientConnection>, Status> {
        extensions
            .get::<Arc<ClientConnection>>()
            .cloned()
            .ok_or_else(|| Status::internal("the client of this connection is not known"))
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

    /// The client library and version, such as `trimtab-client/0.1.0`. Empty if not reported.
    pub(crate) fn user_agent(&self) -> &str {
        self.user_agent.get().map_or("", String::as_str)
    }

    /// Adds what uses the connection, such as `caller web-1`.
    pub fn add_use(&self, name: impl FnOnce() -> String) {
        let mut uses = self.uses.lock();
        if uses.len() < USES_MAX {
            uses.insert(name());
        }
    }

    /// Callers and instances that use the connection, or else the first request. Empty before that.
    pub fn uses(&self) -> Vec<String> {
        let uses = self.uses.lock();
        if uses.is_empty() {
            self.first_use.get().cloned().into_iter().collect()
        } else {
            uses.iter().cloned().collect()
        }
    }

    /// Returns an id or name that the client chose, followed by the client's identity. So a client
    /// with another identity gets another id, even if it chooses the same text.
    pub fn qualified_id(&self, name: &str) -> String {
        self.with_owner(sanitize_client_name(name))
    }

    /// As [`Self::qualified_id`], for an id that is valid and must not be shortened.
    pub fn with_owner(&self, name: String) -> String {
        match self.identity() {
            Some(identity) => format!("{name} of {identity}"),
            None if self.subject == Subject::Anonymous => format!("{name} without certificate"),
            None => name,
        }
    }

    /// The release that a caller has named, or else the service of its certificate.
    pub fn part_of(&self, claimed: &str) -> Option<CallerService> {
        claimed.parse().ok().or_else(|| match &self.subject {
            Subject::Role(Role::Service(service)) => service.parse().ok(),
            _ => None,
        })
    }

    /// The source of the calls that this client reports. With TLS, only the certificate of the
    /// named service proves it.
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

    /// Whether the client may report the calls of the Pods behind it. Without TLS, each client may.
    pub fn is_gateway(&self) -> bool {
        match &self.subject {
            Subject::Role(Role::Reader(Some(name))) => name.starts_with("gateway."),
            subject => *subject == Subject::Plaintext,
        }
    }

    pub fn identity(&self) -> Option<&Identity> {
        Some(&self.certificate.as_ref()?.identity)
    }

    /// Whether the client has proven that it is an operator, a deployer or a replica. The requests
    /// of these roles repair outages, so they must pass under overload.
    pub fn is_privileged(&self) -> bool {
        matches!(
            self.subject,
            Subject::Role(Role::Operator(_) | Role::Deployer(_) | Role::Replica(_))
        )
    }

    /// Whether the client is known not to be privileged. A client without TLS is no tenant, because
    /// it may be an operator or a replica.
    pub fn is_tenant(&self) -> bool {
        !self.is_privileged() && self.subject != Subject::Plaintext
    }

    /// Whether the client has proven that it is a replica.
    pub fn is_replica(&self) -> bool {
        matches!(self.subject, Subject::Role(Role::Replica(_)))
    }

    /// The identity of the client, for the history. It is empty if the client has no certificate.
    ///
    /// # Errors
    /// INVALID_ARGUMENT: the identity is too long, or has control characters.
    pub fn authenticated_identity(&self) -> Result<text::Identity, Status> {
        let identity = self.identity().map_or("", Identity::as_str);
        text::Identity::parse(identity).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    pub fn is_revoked(&self, credentials: &Credentials) -> bool {
        self.identity()
            .is_some_and(|identity| credentials.is_revoked(identity))
    }

    /// When the client must leave the connection. `u64::MAX`: no limit.
    pub fn expires_at(&self) -> u64 {
        self.expires_at.load(Ordering::Relaxed)
    }

    /// Whether the client could connect again with the same certificate.
    pub fn is_accepted_by(&self, loaded: &LoadedCredentials) -> bool {
        self.chain
            .as_ref()
            .is_none_or(|chain| loaded.accepts(chain))
    }

    /// Makes the client leave the connection within some seconds.
    pub fn schedule_disconnect(&self) {
        let deadline = credentials::now() + rand::random_range(0..=DISCONNECT_JITTER_SECS);
        self.expires_at.fetch_min(deadline, Ordering::Relaxed);
    }

    /// Whether the client's certificate has expired. An expired certificate is still accepted for
    /// some requests during a grace period.
    pub fn is_expired(&self) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| certificate.not_after < credentials::now())
    }

    /// An instance of the client that serves a certificate that is due for renewal, and the end of
    /// that certificate.
    pub fn served_certificate(&self) -> Option<(String, u64)> {
        self.served.lock().clone()
    }

    pub fn set_served_certificate(&self, served: Option<(String, u64)>) {
        *self.served.lock() = served;
    }

    /// Whether the client's certificate was already due for renewal when the client connected. That
    /// shows that the client has no newer certificate.
    pub fn is_renewal_due(&self) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| self.accepted_at >= certificate.renewal_due())
    }

    /// When the client's CA expires, if it is being retired and the certificate would outlast it.
    pub fn retiring_ca_expiry(&self, loaded: &LoadedCredentials) -> Option<u64> {
        let expiry = loaded.retiring_ca_expiry(self.ca.as_ref()?)?;
        (expiry < self.certificate.as_ref()?.not_after).then_some(expiry)
    }

    /// Checks that the client has this access. `action` is what a user does to send `request`.
    ///
    /// # Errors
    /// PERMISSION_DENIED. The message names the identity and the next command.
    pub fn require(&self, access: Access, request: &str, action: &str) -> Result<(), Status> {
        self.first_use.get_or_init(|| match access {
            Access::Replicate => REPLICA.to_owned(),
            _ => format!("request {request}"),
        });

        let is_expired = self.is_expired();
        let is_granted = access == Access::Deploy && self.deployer_source.is_some();
        if allows(&self.subject, access, is_expired) || (is_granted && !is_expired) {
            if matches!(access, Access::Deploy | Access::Backup | Access::Operate) {
                let is_denied = false;
                self.audit_request(request, None, is_denied);
            }
            return Ok(());
        }

        // A connection keeps the certificate that it began with. The client is made to leave,
        // because it may have the right certificate when it connects again.
        if self.subject == Subject::Unmapped || access == Access::Replicate {
            self.schedule_disconnect();
        }

        let reason = self.denial_reason(access, is_expired, is_granted);
        Err(self.deny(request, None, format!("{request} ({action}) {reason}")))
    }

    /// The end of the message of a refusal by [`Self::require`]. `is_granted` says that the client
    /// has the access as one of `--deployer-sources`.
    fn denial_reason(&self, access: Access, is_expired: bool, is_granted: bool) -> String {
        let name = self.name();
        let needed = access.required_role();
        let is_denied_by_expiry =
            is_expired && (is_granted || allows(&self.subject, access, false));

        match &self.subject {
            Subject::Role(Role::Proxy(_)) => format!(
                "is refused: {name} is a proxy. It may only send HTTP requests with one valid header trimtab-user"
            ),
            _ if is_expired && self.is_user => {
                format!("is refused for {name}: the certificate of the proxy has expired")
            }
            Subject::Role(role) if is_denied_by_expiry => format!(
                "is refused: the certificate of {name} has expired. To make a new one: {}",
                issue_command(role)
            ),
            Subject::Role(Role::Source(source)) if access == Access::Deploy => format!(
                "is refused: {name} has the role source/{source}, and this needs {needed}. For Argo Rollouts, start the replicas with --deployer-sources {source}"
            ),
            Subject::Role(role) => format!(
                "is refused: {name} has the role {role}, and this needs {needed}. {}",
                self.denial_hint()
            ),
            Subject::Unmapped => format!(
                "is refused: {name} has no role here. Start the replicas with a --role-mapping for it"
            ),
            _ => "is refused: it needs a client certificate. For a browser: trimtab console"
                .to_owned(),
        }
    }

    /// Checks that an instance acts for its own service.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn require_service(&self, service: &ServiceName) -> Result<(), Status> {
        match &self.subject {
            Subject::Role(Role::Service(certified)) if **certified != *service.as_str() => {
                let message = format!(
                    "{} may register instances of {certified}, not of {service}. Set TRIMTAB_TLS to the directory of another certificate",
                    self.name()
                );
                Err(self.deny("Registration", Some(service.as_str()), message))
            }
            _ => Ok(()),
        }
    }

    /// The services of a deployer. `None` for all other clients.
    pub fn deployed_services(&self) -> Option<&[Arc<str>]> {
        match &self.subject {
            Subject::Role(Role::Deployer(services)) => Some(services),
            _ => None,
        }
    }

    /// Checks that a deployer may change `service`. `reason` continues the message of a refusal.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn require_deployer_of(&self, service: &ServiceName, reason: &str) -> Result<(), Status> {
        match self.deployed_services() {
            Some(allowed) if !allowed.iter().any(|name| **name == *service.as_str()) => {
                let message = format!(
                    "{} may change {}, not {service}{reason}. {}",
                    self.name(),
                    allowed.join(", "),
                    self.denial_hint()
                );
                Err(self.deny("Change", Some(service.as_str()), message))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a sync acts for its own source.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn require_source(&self, source: &str) -> Result<(), Status> {
        match &self.subject {
            Subject::Role(Role::Source(certified)) if **certified != *source => {
                let message = format!(
                    "{} may set the instances of source {certified}, not of {}. Set TRIMTAB_TLS to the directory of another certificate",
                    self.name(),
                    sanitize_client_name(source)
                );
                Err(self.deny("Sync", None, message))
            }
            _ => Ok(()),
        }
    }

    /// The refusal of an instance that is new or would change, because the certificate of the
    /// client has expired.
    pub fn deny_instance_change(&self, service: &ServiceName, instance: &InstanceId) -> Status {
        let name = self.name();
        let renew = match &self.subject {
            Subject::Role(role) => format!(": {}", issue_command(role)),
            _ => String::new(),
        };
        let message = format!(
            "the certificate of {name} has expired. It can only keep instances registered, and {instance} of {service} is \
             new or would change. Replace tls.crt and tls.key in the directory that --tls or TRIMTAB_TLS names{renew}"
        );
        self.deny("Registration", Some(service.as_str()), message)
    }

    /// The identity that callers must find at an instance of `service` that serves TLS. It is taken
    /// from the instance's own connection, so an instance cannot claim another identity.
    ///
    /// # Errors
    /// PERMISSION_DENIED: the client is no instance.
    pub fn instance_identity(&self, service: &str) -> Result<&Identity, Status> {
        match (&self.subject, self.identity()) {
            (Subject::Role(Role::Service(_)), Some(identity)) => Ok(identity),
            _ => Err(Status::permission_denied(format!(
                "{} cannot register an instance that serves TLS: callers expect the identity that registers it. Use the \
                 certificate of the instance: trimtab cert issue service/{service} --out DIR",
                self.name()
            ))),
        }
    }

    /// Checks that a replica acts for itself.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn require_replica(&self, id: ReplicaId) -> Result<(), Status> {
        match self.subject {
            Subject::Role(Role::Replica(Some(certified))) if certified != id.0 => {
                // The client may have the right certificate when it connects again.
                self.schedule_disconnect();
                let message = format!("{} sends a message as replica {id}", self.name());
                Err(self.deny("Peer", None, message))
            }
            _ => Ok(()),
        }
    }

    /// How the client can get another role.
    fn denial_hint(&self) -> &'static str {
        if self.is_user {
            "Ask for a group with that role"
        } else {
            "Set TRIMTAB_TLS to the directory of another certificate"
        }
    }

    /// PERMISSION_DENIED, with a line in the audit file.
    pub(crate) fn deny(&self, request: &str, service: Option<&str>, message: String) -> Status {
        let is_denied = true;
        self.audit_request(request, service, is_denied);
        Status::permission_denied(message)
    }

    fn audit_request(&self, request: &str, service: Option<&str>, is_denied: bool) {
        self.audit.request(|| ClientRequest {
            identity: self.identity().map_or("", Identity::as_str).to_owned(),
            is_denied,
            request: request.to_owned(),
            service: service.map(str::to_owned),
            address: self.address,
        });
    }

    /// The identity of the client, if it has one, and its address.
    pub fn name_and_address(&self) -> String {
        match self.identity() {
            Some(identity) => format!("{identity} at {}", self.address),
            None => self.address.to_string(),
        }
    }

    /// The identity of the client, or its address if it has no identity.
    pub fn name(&self) -> String {
        match self.identity() {
            Some(identity) => identity.to_string(),
            None => self.address.to_string(),
        }
    }
}

/// When a new connection ends, in seconds since 1970. Then the client connects again, and uses its
/// new certificate if it has one. The time is random, so that not all clients connect at once.
fn connection_deadline(certificate: &Certificate, now: u64, max_grace: Duration) -> u64 {
    let due = certificate.renewal_due();
    if now < due {
        return rand::random_range(due..=due + (certificate.not_after - due) / 4);
    }

    // The certificate is due already, and the client has connected with it anyway. The connection
    // is kept short, so that a new certificate comes into use soon.
    let max_age = (certificate.lifetime() / 100).clamp(RECONNECT_SECS_MIN, RECONNECT_SECS_MAX);
    let expires_at = now + rand::random_range(max_age / 2..=max_age);
    certificate.grace_expires_at(max_grace).min(expires_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn client_connects_again_until_it_has_a_new_certificate() {
        let certificate = Certificate {
            identity: "spiffe://trimtab/service/cart".into(),
            not_before: 0,
            not_after: 100 * DAY,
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
    fn name_without_certificate_is_not_that_of_an_identity() {
        let mut client = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        assert_eq!(client.qualified_id("shop-7"), "shop-7");
        client.subject = Subject::Anonymous;
        let name = client.qualified_id("shop-7 of spiffe://trimtab/service/shop");
        let expected = "shop-7_of_spiffe://trimtab/service/shop without certificate";
        assert_eq!(name, expected);
    }
}
