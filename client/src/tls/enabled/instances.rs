//! TLS connections to instances.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::either::Either;
use tower::BoxError;
use trimtab_tls::connect::{ClientStream, ConnectError, handshake, wait_for_data};
use trimtab_tls::{CaFile, Credentials, Expected};

use crate::error::Error;
use crate::tls::shared::PeerVerification;

/// How long to wait for the first data of an instance. Most HTTP/2 servers send data at once, or
/// say why they refuse the connection. Envoy and HTTP/1.1 servers wait for the client.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_millis(100);

/// What this process needs for TLS connections to the instances of a service.
#[derive(Debug)]
pub(crate) struct InstanceTls {
    /// The certificate of this process. `None`: it has none.
    credentials: Option<Credentials>,
    /// The CAs and the server name of `BalancerBuilder::tls_ca`. If they are set, all instances
    /// serve TLS, and prove that name instead of an identity.
    custom_ca: Option<(CaFile, String)>,
    /// If set, all instances serve TLS and prove this identity.
    identity: Option<Arc<str>>,
}

/// Why the TLS handshake with an instance failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Config(BoxError),
    #[error(transparent)]
    Failed(ConnectError),
    #[error("{error} (CA: {})", ca.display())]
    FailedWithCa { error: ConnectError, ca: PathBuf },
    #[error(
        "the instance closed the connection after the TLS handshake; it may not allow this caller"
    )]
    Closed,
}

impl InstanceTls {
    /// Creates the settings for one service.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the file of the CA cannot be used, or this process has no certificate
    /// and needs one.
    pub(crate) fn new(
        credentials: Option<Credentials>,
        verification: Option<&PeerVerification>,
    ) -> Result<Self, Error> {
        let mut tls = Self {
            credentials,
            custom_ca: None,
            identity: None,
        };

        match verification {
            None => {}
            Some(PeerVerification::CustomCa { file, server_name }) => {
                let ca = CaFile::load(file).map_err(Error::invalid)?;
                tls.custom_ca = Some((ca, server_name.clone()));
            }
            Some(PeerVerification::Identity(identity)) if tls.credentials.is_none() => {
                return Err(Error::Invalid(format!(
                    "instances must prove {identity}, but this client has no certificate: set TRIMTAB_TLS"
                ).into()));
            }
            Some(PeerVerification::Identity(identity)) => tls.identity = Some(Arc::clone(identity)),
        }
        Ok(tls)
    }

    /// Returns when the identity of an instance is revoked. Never returns for an instance without
    /// an identity.
    pub(crate) async fn revoked(&self, identity: Option<&str>) {
        let (Some(credentials), Some(identity)) = (&self.credentials, identity) else {
            return std::future::pending().await;
        };

        let mut changes = credentials.revoked();
        let identity = identity.into();
        while !credentials.is_revoked(&identity) {
            // This cannot fail, because `credentials` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Whether connections to an instance use TLS. `identity` is the one that it must prove, if it
    /// serves TLS. Without a certificate, this process tries it without TLS: while a cluster moves
    /// to TLS, instances accept both.
    pub(crate) fn applies_to(&self, identity: Option<&Arc<str>>) -> bool {
        self.custom_ca.is_some()
            || self.identity.is_some()
            || (identity.is_some() && self.credentials.is_some())
    }

    /// Starts TLS on a connection, if it applies to the instance. `host` is the host of its
    /// address, and `protocol` is the name for ALPN.
    pub(crate) async fn secure(
        &self,
        stream: TcpStream,
        host: &str,
        identity: Option<&Arc<str>>,
        protocol: &str,
    ) -> Result<ClientStream, HandshakeError> {
        let identity = self.identity.as_ref().or(identity);
        let (host, config) = match (&self.custom_ca, identity, &self.credentials) {
            (Some((file, name)), ..) => (&**name, file.client_config()),
            (None, Some(identity), Some(credentials)) => {
                let expected = Expected::Identity((&**identity).into());
                (host, credentials.current().client_config(expected))
            }
            _ => return Ok(Either::Right(stream)),
        };
        let mut config = config.map_err(|error| HandshakeError::Config(error.into()))?;
        config.alpn_protocols = vec![protocol.into()];

        match handshake(stream, host, config).await {
            Ok(stream) => Ok(Either::Left(stream)),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Waits a moment for a refusal. In TLS 1.3, a server refuses the certificate of a client only
    /// after the client has completed its handshake.
    pub(crate) async fn check_accepted(
        &self,
        stream: &mut ClientStream,
    ) -> Result<(), HandshakeError> {
        let Either::Left(stream) = stream else {
            return Ok(());
        };
        match timeout(FIRST_DATA_TIMEOUT, wait_for_data(stream)).await {
            Ok(Err(ConnectError::Io(_))) => Err(HandshakeError::Closed),
            Ok(Err(error)) => Err(self.failed(error)),
            // Silence is no refusal, because some servers wait for the client to speak first.
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    fn failed(&self, error: ConnectError) -> HandshakeError {
        match &self.custom_ca {
            Some((file, _)) => HandshakeError::FailedWithCa {
                error,
                ca: file.path().to_owned(),
            },
            None => HandshakeError::Failed(error),
        }
    }
}
