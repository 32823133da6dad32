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

/// How long to wait for an instance's first bytes after the handshake. Most HTTP/2 servers
/// immediately send data or a rejection, but Envoy and HTTP/1.1 servers wait for the client.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_millis(100);

/// TLS configuration for connecting to a service's instances.
#[derive(Debug)]
pub(crate) struct InstanceTls {
    /// This process's certificate, if it has one.
    credentials: Option<Credentials>,
    /// The CA file and server name from `BalancerBuilder::tls_ca`. If set, TLS is required and
    /// instances are verified by name instead of by identity.
    custom_ca: Option<CustomCa>,
    /// If set, TLS is required and every instance must authenticate with this identity.
    identity: Option<Arc<str>>,
}

#[derive(Debug)]
struct CustomCa {
    file: CaFile,
    server_name: String,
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
    /// Creates the TLS configuration for one service.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the CA file can't be loaded, or if an identity is required but
    /// this process has no certificate.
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
                tls.custom_ca = Some(CustomCa {
                    file: CaFile::load(file).map_err(Error::invalid)?,
                    server_name: server_name.clone(),
                });
            }
            Some(PeerVerification::Identity(identity)) if tls.credentials.is_none() => {
                return Err(Error::invalid(format!(
                    "cannot verify instances as {identity}, because this client has no \
                     certificate; set TRIMTAB_TLS"
                )));
            }
            Some(PeerVerification::Identity(identity)) => tls.identity = Some(Arc::clone(identity)),
        }
        Ok(tls)
    }

    /// Waits until `identity` is revoked. Never returns if the instance has no identity.
    pub(crate) async fn revoked(&self, identity: Option<&str>) {
        let (Some(credentials), Some(identity)) = (&self.credentials, identity) else {
            return std::future::pending().await;
        };

        let mut changes = credentials.revoked();
        let identity = identity.into();
        while !credentials.is_revoked(&identity) {
            // This can't fail, because `credentials` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }

    /// Returns `true` if TLS should be used for an instance that registered with `identity`.
    /// A client without a certificate tries plaintext even if the instance serves TLS, because
    /// instances also accept plaintext during a migration to TLS.
    pub(crate) fn applies_to(&self, identity: Option<&Arc<str>>) -> bool {
        self.custom_ca.is_some()
            || self.identity.is_some()
            || (identity.is_some() && self.credentials.is_some())
    }

    /// Performs the TLS handshake, if TLS applies to the instance.
    ///
    /// `host` comes from the instance's address, and `protocol` is the ALPN protocol name.
    pub(crate) async fn secure(
        &self,
        stream: TcpStream,
        host: &str,
        identity: Option<&Arc<str>>,
        protocol: &str,
    ) -> Result<ClientStream, HandshakeError> {
        let identity = self.identity.as_ref().or(identity);
        let (host, config) = match (&self.custom_ca, identity, &self.credentials) {
            (Some(ca), ..) => (ca.server_name.as_str(), ca.file.client_config()),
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
            Err(error) => Err(self.handshake_error(error)),
        }
    }

    /// Waits briefly to see whether the server rejects our certificate.
    ///
    /// In TLS 1.3, a rejection only arrives after the client has finished its side of the
    /// handshake.
    pub(crate) async fn check_accepted(
        &self,
        stream: &mut ClientStream,
    ) -> Result<(), HandshakeError> {
        let Either::Left(stream) = stream else {
            return Ok(());
        };
        match timeout(FIRST_DATA_TIMEOUT, wait_for_data(stream)).await {
            Ok(Err(ConnectError::Io(_))) => Err(HandshakeError::Closed),
            Ok(Err(error)) => Err(self.handshake_error(error)),
            // A timeout isn't a rejection, because some servers wait for the client to send first.
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    fn handshake_error(&self, error: ConnectError) -> HandshakeError {
        match &self.custom_ca {
            Some(ca) => HandshakeError::FailedWithCa {
                error,
                ca: ca.file.path().to_owned(),
            },
            None => HandshakeError::Failed(error),
        }
    }
}
