//! The TLS settings of a replica, for the connections that it accepts and for those to other
//! replicas.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::source::SourceName;
use trimtab_tls::connect::Connector;
use trimtab_tls::{Credentials, Expected, Identity, RoleMapping};

#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// The certificate of this replica, and the CAs that it trusts.
    pub credentials: Credentials,
    /// Finds the role of a client by its identity.
    pub roles: RoleMapping,
    /// Identities that are refused, whatever the registry says.
    pub revoked: HashSet<Identity>,
    /// The sources that may ship releases of their own services.
    pub deployer_sources: Vec<SourceName>,
    /// How long an expired certificate is still accepted for some requests.
    pub max_grace: Duration,
    /// Whether connections without TLS are accepted, with all rights. Only while a cluster moves to
    /// TLS.
    pub allow_plaintext: bool,
    /// Whether clients without a certificate may read over xDS and HTTP.
    pub allow_anonymous: bool,
}

/// Opens connections to other replicas. `None`: without TLS.
#[derive(Clone, Debug, Default)]
pub struct Dialer(pub Option<Arc<TlsSettings>>);

impl TlsSettings {
    /// Refuses these identities and those of the settings. Accepts all others.
    pub(crate) fn set_revoked<'a>(&self, identities: impl Iterator<Item = &'a str>) {
        let configured = self.revoked.iter().cloned();
        let revoked = identities.map(Into::into).chain(configured).collect();
        self.credentials.set_revoked(revoked);
    }
}

impl Dialer {
    /// A channel that connects when it is used. `id` is the replica that must be at the endpoint; 0
    /// if it is not known.
    pub fn channel(&self, endpoint: &Endpoint, id: ReplicaId) -> Channel {
        let Some(tls) = &self.0 else {
            return endpoint.connect_lazy();
        };

        let expected = Expected::Replica {
            roles: tls.roles.clone(),
            id: (id != ReplicaId::NONE).then_some(id.0),
        };
        let credentials = tls.credentials.clone();
        endpoint.connect_with_connector_lazy(Connector::new(
            credentials,
            expected,
            tls.allow_plaintext,
        ))
    }
}
