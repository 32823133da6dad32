//! TLS connections to instances.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::either::Either;
use trimtab_tls::connect::{ClientStream, ConnectError, first_data, handshake};
use trimtab_tls::{CaFile, Credentials, Expected};

use crate::error::Error;

/// How long to wait for the first data of an instance. Most servers send data at once, or say why
/// they refuse the connection. Envoy waits for the client.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_millis(100);

/// What all instances of a service must prove, whatever the registry says.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Proof {
    /// A certificate that another CA has signed.
    OwnCa {
        file: PathBuf,
        /// The DNS name or IP address in the certificate.
        server_name: String,
    },
    Identity(Arc<str>),
}

/// What this process needs for TLS connections to the instances of a service.
#[derive(Debug)]
pub(crate) struct InstanceTls {
    /// The certificate of this process. `None`: it has none.
    credentials: Option<Credentials>,
    /// If set, all instances serve TLS. They prove their host name, not their identity.
    own_ca: Option<(CaFile, String)>,
    /// If set, all instances serve TLS and prove this identity.
    identity: Option<Arc<str>>,
}

impl InstanceTls {
    /// # Errors
    /// [`Error::Invalid`]: the file of the CA cannot be used, or this process has no certificate
    /// and needs one.
    pub(crate) fn new(
        credentials: Option<Credentials>,
        proof: Option<&Proof>,
    ) -> Result<Self, Error> {
        let mut tls = Self {
            credentials,
            own_ca: None,
            identity: None,
        };
        match proof {
            None => {}
            Some(Proof::OwnCa { file, server_name }) => {
                let ca =
                    CaFile::load(file).map_err(|error| Error::Invalid(error.to_string().into()))?;
                tls.own_ca = Some((ca, server_name.clone()));
            }
            Some(Proof::Identity(identity)) if tls.credentials.is_none() => {
                return Err(Error::Invalid(format!(
                    "instances must prove {identity}, but this client has no certificate: set TRIMTAB_TLS"
                ).into()));
            }
            Some(Proof::Identity(identity)) => tls.identity = Some(Arc::clone(identity)),
        }
        Ok(tls)
    }

    /// Returns when the identity of an instance is revoked. Never returns for an instance without
    /// an identity.
    pub(crate) async fn revoked(&self, identity: Option<&str>) {
        if let Some((credentials, identity)) = self.credentials.as_ref().zip(identity) {
            let (mut changes, identity) = (credentials.revoked(), identity.into());
            while !credentials.is_revoked(&identity) {
                // It cannot fail: `credentials` has the sender.
                let _ = changes.changed().await;
            }
            return;
        }
        std::future::pending().await
    }

    /// Whether connections to an instance use TLS. `identity` is the one that it must prove, if it
    /// serves TLS. Without a certificate, this process tries it without TLS: while a cluster moves
    /// to TLS, instances accept both.
    pub(crate) fn applies_to(&self, identity: Option<&Arc<str>>) -> bool {
        self.own_ca.is_some()
            || self.identity.is_some()
            || (identity.is_some() && self.credentials.is_some())
    }

    /// Starts TLS on a connection, if it applies to the instance. `host` is the host of its
    /// address.
    ///
    /// # Errors
    /// The reason why the instance must get no calls.
    pub(crate) async fn secure(
        &self,
        stream: TcpStream,
        host: &str,
        identity: Option<&Arc<str>>,
    ) -> Result<ClientStream, String> {
        let identity = self.identity.as_ref().or(identity);
        let (host, config) = match (&self.own_ca, identity, &self.credentials) {
            (Some((file, name)), ..) => (&**name, file.client_config()),
            (None, Some(identity), Some(credentials)) => {
                let expected = Expected::Identity((&**identity).into());
                (host, credentials.current().client_config(expected))
            }
            _ => return Ok(Either::Right(stream)),
        };
        let config = config.map_err(|error| error.to_string())?;
        let connected = async {
            let mut stream = handshake(stream, host, config).await?;
            if let Ok(answered) = timeout(FIRST_DATA_TIMEOUT, first_data(&mut stream)).await {
                answered?;
            }
            Ok(Either::Left(stream))
        };
        connected
            .await
            .map_err(|error: ConnectError| match &self.own_ca {
                Some((file, _)) => format!("{error} (CA: {})", file.path().display()),
                None => error.to_string(),
            })
    }
}
