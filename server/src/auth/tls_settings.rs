//! TLS settings for inbound connections and for outbound connections to peers.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;
use tonic::transport::{Channel, Endpoint};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::source::SourceName;
use trimtab_registry::state::Registry;
use trimtab_tls::connect::Connector;
use trimtab_tls::{Credentials, Expected, Identity, Revocations, RoleMapping};

#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// This replica's certificate and trusted CAs.
    pub credentials: Credentials,
    /// Maps client identities to roles.
    pub roles: RoleMapping,
    /// Identities that are always rejected, in addition to those revoked in the registry.
    pub revoked: HashSet<Identity>,
    /// Sync sources that are also allowed to deploy their own services (`--deployer-sources`).
    pub deployer_sources: Vec<SourceName>,
    /// How long an expired certificate is still accepted for some requests.
    pub max_grace: Duration,
    /// Whether to accept plaintext connections, which have every permission. Only intended for
    /// migrating a cluster to TLS.
    pub allow_plaintext: bool,
    /// The ports that clients without a certificate may read from.
    pub allow_anonymous: Vec<AnonymousPort>,
}

/// A port that can be opened to clients without a certificate.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum AnonymousPort {
    Dns,
    Xds,
    Http,
}

/// Connects to other replicas, using plaintext if there are no TLS settings.
#[derive(Clone, Debug, Default)]
pub struct Dialer(pub Option<Arc<TlsSettings>>);

impl TlsSettings {
    /// Replaces the revocation list with the registry's, plus the statically configured identities.
    pub(crate) fn set_revoked(&self, registry: &Registry) {
        let revoked = registry
            .revoked()
            .keys()
            .map(|identity| identity.as_str().into());
        let restored = registry.restored().iter();
        self.credentials.set_revoked(Revocations {
            identities: revoked.chain(self.revoked.iter().cloned()).collect(),
            issued_before: restored
                .map(|(identity, at)| (identity.as_str().into(), at.as_secs()))
                .collect(),
        });
    }
}

impl Dialer {
    /// Returns a channel that connects lazily. `id` is the replica expected at the endpoint, or
    /// `ReplicaId::NONE` to accept any replica.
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
